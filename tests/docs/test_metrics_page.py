"""``docs/howto/metrics.rst`` lists every metric with its type."""

import re

import pytest

from fencedlock.statistics import METRICS
from tests.docs.pages import DOCS

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


def test_the_metrics_page_lists_every_metric() -> None:
    text = (DOCS / "howto" / "metrics.rst").read_text("utf-8")
    listed = dict(re.findall(r"^``fencedlock_(\w+)`` \((\w+)\)$", text, re.MULTILINE))
    assert listed == {
        f"{name}_total" if kind == "counter" else name: kind for name, (kind, _) in METRICS.items()
    }
