"""The list of the quick suite stays true when tests are renamed or guarantees are added."""

from __future__ import annotations

import re

import pytest

from tests.support import quick
from tests.support.programs import ROOT


@pytest.mark.parametrize("entry", sorted(quick.ENTRIES))
def test_each_entry_exists(entry: str) -> None:
    file, _, function = entry.partition("::")
    source = (ROOT / file).read_text(encoding="utf-8")
    assert (f"def {function}(" if function else "def test_") in source


def test_each_guarantee_has_tests() -> None:
    page = (ROOT / "docs/concepts/guarantees.rst").read_text(encoding="utf-8")
    section = page.partition("What fencedlock guarantees\n")[2].partition("\nWhen two")[0]
    guarantees = re.findall(r"^(\w.*)\n   \w", section, re.MULTILINE)
    assert guarantees
    assert set(guarantees) <= set(quick.PROMISES)
