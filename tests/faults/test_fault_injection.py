"""The guarantees hold in short fault injection runs on real servers.

A violation is a bug in the library or in the history checker. For long runs, use ``python -m
tests.tools.faults``.

The rules limit how late a call or a renewal may be. Other slow tests can delay a run's processes
beyond these limits, so the slow cases run alone.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.servers import any_redis_server
from tests.tools.faults.application import FILTER, HANDLER, HANDLER_LOCK
from tests.tools.faults.history import OK, load
from tests.tools.faults.rules import FAILOVERS
from tests.tools.faults.run import Report
from tests.tools.faults.targets import MAINTAINED, TARGETS
from tests.tools.faults.targets.cluster import ClusterTarget
from tests.tools.faults.targets.etcd import EtcdClusterTarget
from tests.tools.faults.targets.postgresql import PgBouncerTarget
from tests.tools.faults.targets.postgresql_standbys import StandbysTarget
from tests.tools.faults.targets.quorum import QuorumTarget
from tests.tools.faults.targets.redis import RedisTarget
from tests.tools.faults.targets.sentinel import SentinelTarget
from tests.tools.simulation.redis_comparison import STEPS

SECONDS = 12.0
NAMES = tuple(
    dict.fromkeys(
        nemesis.name
        for target in (RedisTarget, QuorumTarget, SentinelTarget, ClusterTarget, EtcdClusterTarget)
        for nemesis in target.nemeses
    )
)
OF_POSTGRESQL = [kind for kind in TARGETS if kind.startswith(("postgresql", "pgbouncer"))]
FIRST_SERVERS = ["valkey", "etcd35"]
OTHER_SERVERS = [kind for kind in TARGETS if kind not in OF_POSTGRESQL + FIRST_SERVERS]
PLANNED_WORK = tuple(
    operation.name
    for target in (SentinelTarget, ClusterTarget, EtcdClusterTarget, StandbysTarget)
    for operation in target.planned_work
)
SURVIVABLE = tuple(name for name in NAMES if name != "step-server-clock")
"""The faults under which the servers are expected to keep all guarantees."""


def alone(*kinds: str) -> list[Any]:
    return [pytest.param(kind, marks=pytest.mark.alone) for kind in kinds]


@pytest.mark.parametrize("kind", [*FIRST_SERVERS, *alone(*OTHER_SERVERS)])
def test_guarantees_hold_under_combined_faults(kind: str, run: Callable[..., Report]) -> None:
    report = run(kind, SURVIVABLE, 1, SECONDS)
    assert not report.violations, "\n".join(map(str, report.violations))
    assert report.grants > 0
    assert report.writes > 0
    assert report.faults > 0


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["postgresql", *alone("pgbouncer")])
def test_guarantees_hold_under_combined_faults_on_postgresql(
    kind: str, run: Callable[..., Report]
) -> None:
    """The runs are short, so on a busy machine it may take several until a write succeeds."""
    nemeses = tuple(nemesis.name for nemesis in PgBouncerTarget.nemeses)
    for seed in range(1, 7):
        report = run(kind, nemeses, seed, SECONDS / 3)
        assert not report.violations, "\n".join(map(str, report.violations))
        if report.writes and report.faults:
            return
    raise AssertionError("no run has had both faults and writes")


@pytest.mark.parametrize("kind", ["postgresql", "pgbouncer", "etcd-cluster"])
@pytest.mark.alone
def test_guarantees_hold_while_commits_are_shared(kind: str, run: Callable[..., Report]) -> None:
    special = "late-packets" if kind == "etcd-cluster" else "cancel-queries"
    nemeses = ("cut", "restart-server", "interrupt-client", special)
    report = run(kind, nemeses, 1, SECONDS, is_busy=True)
    assert not report.violations, "\n".join(map(str, report.violations))
    assert report.faults > 0
    assert report.sharing is not None
    assert report.sharing.shared_fraction > 0


@pytest.mark.parametrize("kind", ["etcd35", "valkey", "postgresql"])
@pytest.mark.alone
def test_guarantees_hold_with_slow_links_and_forced_releases(
    kind: str, run: Callable[..., Report]
) -> None:
    report = run(kind, (), 1, SECONDS, slow_links=True)
    assert not report.violations, "\n".join(map(str, report.violations))
    assert report.slow_links is not None
    assert report.slow_links.renewals_while_waiting > 0
    assert report.slow_links.notices > 0


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["valkey", "etcd35", "postgresql"])
@pytest.mark.alone
def test_no_lock_is_lost_to_a_bad_application_and_short_outages(
    kind: str, run: Callable[..., Report]
) -> None:
    report = run(kind, ("bad-application", "short-outage"), 1, 2 * SECONDS)
    assert not report.violations, "\n".join(map(str, report.violations))
    assert report.losses == 0
    misbehaved = report.application.blocked + report.application.raised
    assert misbehaved.keys() & {FILTER, HANDLER, HANDLER_LOCK}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", MAINTAINED)
@pytest.mark.alone
def test_planned_work_loses_no_lock_and_fails_no_call(
    kind: str, run: Callable[..., Report]
) -> None:
    """A run of zero seconds does each operation once."""
    report = run(kind, PLANNED_WORK, 1, 0.0, is_planned=True)
    assert not report.violations, "\n".join(map(str, report.violations))
    assert report.faults == len(report.nemeses) >= 3
    assert report.grants > 0


@pytest.mark.alone
def test_guarantees_hold_if_postgresql_crashes_after_a_grant(run: Callable[..., Report]) -> None:
    report = run("postgresql", ("crash-after-grant",), 1, SECONDS / 6)
    assert not report.violations, "\n".join(map(str, report.violations))
    assert report.faults > 0


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kind", "nemeses"),
    [
        ("postgresql-sync", (*FAILOVERS, "lose-standby")),
        ("postgresql-async", FAILOVERS),
        ("postgresql-sync", ("step-server-clock",)),
    ],
    ids=["synchronous", "asynchronous", "clock"],
)
@pytest.mark.alone
def test_guarantees_hold_on_postgresql_with_standbys(
    kind: str, nemeses: tuple[str, ...], run: Callable[..., Report]
) -> None:
    """A run is long enough for each nemesis to begin, and does not end before all are done."""
    report = run(kind, nemeses, 1, SECONDS / 3)
    assert not report.violations, "\n".join(map(str, report.violations))
    assert report.grants > 0
    assert report.faults > 0


@pytest.mark.parametrize("kind", ["valkey", "etcd35"])
@pytest.mark.alone
def test_shared_lock_guarantees_hold_under_combined_faults(
    kind: str, run: Callable[..., Report]
) -> None:
    report = run(kind, SURVIVABLE, 1, SECONDS, shared_locks=True)
    assert not report.violations, "\n".join(map(str, report.violations))
    assert report.grants > 0
    assert report.faults > 0


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["postgresql", "pgbouncer", "postgresql-sync", "postgresql-async"])
@pytest.mark.alone
def test_shared_lock_guarantees_hold_under_combined_faults_on_postgresql(
    kind: str, run: Callable[..., Report]
) -> None:
    """On a busy machine it may take several runs until readers and writers have committed."""
    nemeses = (*(nemesis.name for nemesis in PgBouncerTarget.nemeses), *FAILOVERS)
    has_register = kind != "postgresql-async"
    for seed in range(1, 7):
        report = run(kind, nemeses, seed, SECONDS / 3, shared_locks=True)
        assert not report.violations, "\n".join(map(str, report.violations))
        if report.faults and (report.reads and report.writes if has_register else report.grants):
            return
    raise AssertionError("no run has had both faults and completed work")


@pytest.mark.parametrize(
    ("kind", "nemesis"),
    [("valkey", "step-server-clock"), ("redis", "partition"), ("etcd", "partition")],
)
@pytest.mark.alone
def test_guarantees_hold_under_partitions_and_server_clock_steps(
    kind: str, nemesis: str, run: Callable[..., Report]
) -> None:
    report = run(kind, (nemesis,), 1, SECONDS / 2)
    assert report.violations == []
    assert report.faults > 0


BREAKERS = (
    *("cut", "delay", "lose-replies", "late-packets", "kill-client", "freeze-client"),
    *("freeze-server", "restart-server", "kill-connections", "flush-scripts"),
)


@pytest.mark.alone
def test_every_step_of_a_real_server_matches_the_model(run: Callable[..., Report]) -> None:
    report = run(any_redis_server(), BREAKERS, 1, SECONDS / 2, model=True)
    assert report.violations == []


@pytest.mark.alone
def test_a_step_that_differs_from_the_model_is_reported(
    run: Callable[..., Report], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(STEPS, "release", lambda lock, *_: (lock, ("released",)))
    report = run(any_redis_server(), ("cut",), 1, 2.0, model=True)
    assert {violation.rule for violation in report.violations} == {"the model can't do this"}


@pytest.mark.alone
def test_forked_children_acquire_locks_without_violations(run: Callable[..., Report]) -> None:
    """A child must acquire a lock, because an idle or missing child causes no violation either."""
    for seed in range(2, 8):
        report = run(any_redis_server(), ("fork-client",), seed, SECONDS / 2)
        assert report.violations == []
        children = [
            event for event in load(Path(report.folder) / "events") if event.who.count(".") == 2
        ]
        if [event for event in children if (event.phase, event.what) == (OK, "acquire")]:
            return
    raise AssertionError("no child has taken a lock")
