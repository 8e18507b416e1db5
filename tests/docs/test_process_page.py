"""The page "What fencedlock does in your process" names the threads of the package."""

import re

from tests.support.programs import ROOT


def test_the_page_lists_exactly_the_thread_names_of_the_package() -> None:
    in_code = {
        name
        for path in (ROOT / "fencedlock").rglob("*.py")
        if path.parent.name != "_cli"  # The commands have their own processes.
        for name in re.findall(r'"(fencedlock-[a-z-]+)"', path.read_text(encoding="utf-8"))
    }
    page = (ROOT / "docs/reference/process.rst").read_text(encoding="utf-8")
    assert set(re.findall(r"``(fencedlock-[a-z-]+)``", page)) == in_code
