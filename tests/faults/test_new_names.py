"""Fault runs use new names, and use them again after the server has forgotten them."""

from collections import defaultdict
from collections.abc import Callable

import pytest

from fencedlock._backends.postgresql.schema import DDL
from tests.tools.faults import new_names
from tests.tools.faults.new_names import WINDOW_SECONDS, Schedule, Usage
from tests.tools.faults.run import Report
from tests.tools.faults.stories import Story


def test_a_name_returns_once_after_its_record_has_expired() -> None:
    schedule = Schedule(("fair", "mixed"), idle_seconds=60)
    windows = defaultdict(list)
    for window, name in enumerate(schedule.names_from(WINDOW_SECONDS / 2, 3000)):
        assert new_names.is_new(name)
        windows[name].append(window)
    pauses = [WINDOW_SECONDS * (each[-1] - each[0]) for each in windows.values() if len(each) > 1]
    assert max(map(len, windows.values())) == 2
    assert len(pauses) > 1000
    assert min(pauses) > 70


def test_only_a_grant_after_a_missing_record_counts_as_one_after_forgetting() -> None:
    story = Story()
    story.hold("a/0", 0, 0.1, 0.2, token=1)
    for at, name, has_record in (
        (10, "fair-1", False),
        (20, "fair-2", False),
        (30, "fair-3", True),
    ):
        story.inspect(at, at + 0.5, lock=name, has_record=False)
        story.hold("a/0", at + 1, at + 2, at + 3, token=1, lock=name)
        story.inspect(at + 5, at + 6, lock=name, has_record=has_record)
        story.hold("a/0", at + 7, at + 8, at + 9, token=2, lock=name)
    story.fault("wipe-server", 24, 24.5, "*", breaks_exclusion=True)
    expected = Usage(names=3, grants=6, after_forgetting=2, after_expiry=1)
    assert new_names.usage(story.history()) == expected


def test_the_life_of_a_row_on_postgresql_can_be_shortened() -> None:
    assert new_names.shortened_ddl(DDL, 1) != DDL


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["valkey", "cluster", "postgresql"])
def test_a_run_uses_names_again_after_their_records_have_expired(
    kind: str, run: Callable[..., Report]
) -> None:
    """On a busy machine, a short run may repeat no name."""
    for seed in range(1, 7):
        report = run(kind, (), seed, 5.0)
        assert not report.violations, "\n".join(map(str, report.violations))
        if report.new_names.after_expiry:
            return
    raise AssertionError("no run has used a name after its record had expired")
