"""Fault injection detects bugs that are deliberately planted in the library.

``tests/simulation/test_simulation.py`` covers the planted bugs that can be simulated.
"""

from collections.abc import Callable
from dataclasses import replace

import pytest

from fencedlock._backends.postgresql.schema import DDL
from tests.support.servers import any_redis_server
from tests.tools.faults.plants import OF_ONE_SERVER, PLANTS
from tests.tools.faults.run import Report

MAX_TRIES = 30  # only a busy machine needs more than a few
SECONDS = 5.0
SHORTER_SECONDS = 3.0
LONGER_SECONDS = 20.0
"""The length of a run on several servers or slow links, where grants take some time."""
SECONDS_BY_KIND = {
    "etcd35": LONGER_SECONDS,
    "quorum": LONGER_SECONDS,
    "postgresql": SHORTER_SECONDS,
    "postgresql-sync": SHORTER_SECONDS,
}
NOT_SIMULATED = sorted(set(PLANTS) - set(OF_ONE_SERVER) | {"check after the read"})
"""The planted bugs in stores, quorums, PostgreSQL and a distant etcd, which are not simulated."""
HIDDEN_BY_LOAD = ("no quarantine", "readers that do not linger")
"""The planted bugs that show at once on a quiet machine, but rarely beside other tests."""


def test_each_bug_in_sql_can_be_planted() -> None:
    """The runs with these bugs are too slow for CI, so a change of the SQL would go unnoticed."""
    assert [name for name, plant in PLANTS.items() if plant.sql[0] not in DDL] == []


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.alone] if name in HIDDEN_BY_LOAD else [])
        for name in NOT_SIMULATED
    ],
)
@pytest.mark.expensive(cases=2)
def test_a_planted_bug_is_caught(name: str, run: Callable[..., Report]) -> None:
    """Try several times, because random choices and the machine make each run different."""
    plant = PLANTS[name]
    seconds = SECONDS_BY_KIND.get(plant.kind, SECONDS)
    kind = plant.kind or any_redis_server()
    found: set[str] = set()
    for seed in range(MAX_TRIES):
        report = run(
            kind,
            plant.nemeses,
            seed,
            seconds,
            plant=name,
            shared_locks=plant.shared_locks,
            slow_links=plant.slow_links,
            is_busy=plant.is_busy,
        )
        found |= {violation.rule for violation in report.violations}
        if found & set(plant.rules):
            return
    pytest.fail(f"{MAX_TRIES} runs have not shown it; they found {found or 'nothing'}")


@pytest.mark.parametrize(
    "sql",
    [
        ("concat_ws(chr(9), 'released',", "concat_ws(chr(9), 'lost',"),
        ("RETURN fencedlock.now_v1();", "RAISE 'planted';"),
    ],
    ids=["every hold is lost", "every request fails"],
)
def test_a_bug_that_breaks_every_lock_is_reported_as_failed_recovery(
    sql: tuple[str, str], run: Callable[..., Report], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The probes and the bystanders use the same server as the contenders."""
    name = "short first lease"  # The contenders must know the name.
    monkeypatch.setitem(PLANTS, name, replace(PLANTS[name], sql=sql))
    report = run("postgresql", ("crash-after-grant",), 1, SHORTER_SECONDS, plant=name)
    assert "recovery" in {violation.rule for violation in report.violations}
