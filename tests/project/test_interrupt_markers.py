"""The markers in the package agree with the essay in ``_platform/interrupts.py``."""

import ast
import re

from tests.support.programs import ROOT

SOURCES = {path: path.read_text(encoding="utf-8") for path in ROOT.glob("fencedlock/**/*.py")}
ESSAY = ast.get_docstring(ast.parse(SOURCES[ROOT / "fencedlock/_platform/interrupts.py"])) or ""
PATTERNS = set(re.findall(r"(?m)^Pattern: (.+)$", ESSAY))
# The essay's examples do not count. A name ends with its line, so that grep can find each marker.
MARKERS = [
    (path, name)
    for path, source in SOURCES.items()
    for name in re.findall(r"\bInterrupts: ?([^.\n]*)", source.replace(ESSAY, ""))
]


def test_each_marker_names_a_pattern_of_the_essay() -> None:
    assert [(path, name) for path, name in MARKERS if name not in PATTERNS] == []


def test_each_pattern_of_the_essay_is_used() -> None:
    assert PATTERNS
    assert PATTERNS - {name for _, name in MARKERS} == set()
