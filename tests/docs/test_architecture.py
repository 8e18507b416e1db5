"""The architecture page is a map of the code, so it must not name files that have moved."""

from __future__ import annotations

import re

from tests.support.programs import ROOT


def test_every_path_on_the_page_exists() -> None:
    text = (ROOT / "docs" / "architecture.rst").read_text(encoding="utf-8")
    paths = re.findall(r"``([\w/]+/(?:\w+\.py)?)``", text)
    assert len(paths) > 50
    folders = (ROOT, ROOT / "fencedlock")
    assert [path for path in paths if not any((each / path).exists() for each in folders)] == []
