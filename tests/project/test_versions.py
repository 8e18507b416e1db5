"""The release checks try the oldest release of each dependency that ``pyproject.toml`` allows."""

import re
import tomllib

from packaging.requirements import Requirement
from packaging.version import Version

from tests.support.programs import ROOT


def test_each_declared_minimum_is_pinned_in_a_check() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())
    texts = [*declared["build-system"]["requires"], *declared["project"]["dependencies"]]
    for extra in declared["project"]["optional-dependencies"].values():
        texts += extra
    minimums = {
        (requirement.name, Version(limit.version))
        for requirement in map(Requirement, texts)
        for limit in requirement.specifier
        if limit.operator == ">="
    }
    pins = re.findall(r"([\w-]+)(?:\[\w+\])?==([\w.]+)\n", (ROOT / "tox.ini").read_text())
    assert minimums - {(name, Version(version)) for name, version in pins} == set()
