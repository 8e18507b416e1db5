"""Decides which combinations of its parameters a test runs with.

This plugin drops the cases that a backend cannot run. Of a test that uses a server, it then keeps
enough cases to try each value of each parameter on the main servers, and each other kind of server
once. ``--all-combinations`` keeps the rest too.
"""

import random
from collections import defaultdict

import pytest

from fencedlock._backends.etcd.backend import EtcdBackend
from fencedlock._backends.memory.backend import MemoryBackend
from fencedlock._backends.postgresql.capabilities import CAPABILITIES as POSTGRESQL_CAPABILITIES
from fencedlock._backends.redis.quorum.backend import QuorumBackend
from tests.support.servers import MAIN_SERVERS

CAPABILITIES = {
    "etcd": EtcdBackend.capabilities,
    "memory": MemoryBackend.capabilities,
    "pgbouncer": POSTGRESQL_CAPABILITIES,
    "postgresql": POSTGRESQL_CAPABILITIES,
    "quorum": QuorumBackend.capabilities,
}
"""The capabilities by the prefix of a kind of server. All other kinds have every feature."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--all-combinations",
        action="store_true",
        help="run every combination of a test's parameters, instead of each value once",
    )


@pytest.hookimpl(tryfirst=True)  # before pytest applies -k and -m
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if _is_possible(item)]
    if config.getoption("all_combinations"):
        return
    cases_by_test = defaultdict(list)
    for item in items:
        cases_by_test[item.nodeid.partition("[")[0]].append(item)
    kept = {case for test, cases in cases_by_test.items() for case in _kept_cases(test, cases)}
    items[:] = [item for item in items if item in kept]


def _is_possible(case: pytest.Item) -> bool:
    """Return False for a test that needs something that its backend does not have."""
    values = set(_values(case).values())
    if "memory" in values and ("process" in values or case.get_closest_marker("not_in_memory")):
        return False
    needed = {feature for mark in case.iter_markers("needs") for feature in mark.args}
    return all(
        needed <= capabilities.features
        for prefix, capabilities in CAPABILITIES.items()
        if any(value.startswith(prefix) for value in values)
    )


def _kept_cases(test: str, cases: list[pytest.Item]) -> list[pytest.Item]:
    """Return the cases of one test that run without ``--all-combinations``.

    Each test has an order of its own, which is the same in every run. Otherwise all tests would
    combine a kind of server with the same kind of contender.
    """
    order = random.Random(test)
    on_main_servers = [case for case in cases if _values(case).get("server_kind") in MAIN_SERVERS]
    kept = _representative_cases(on_main_servers or cases, chosen=[])
    kept = _representative_cases(order.sample(cases, len(cases)), chosen=kept)
    if expensive := cases[0].get_closest_marker("expensive"):
        return kept[: expensive.kwargs["cases"]]
    return kept


def _representative_cases(cases: list[pytest.Item], chosen: list[pytest.Item]) -> list[pytest.Item]:
    """Add cases to the chosen ones until each value of each parameter occurs at least once.

    All cases of a test without a server are returned.
    """
    if not any(map(_uses_server, cases)):
        return cases
    coverage = {case: _coverage(case) for case in cases}
    missing = set().union(*coverage.values()).difference(*map(_coverage, chosen))
    kept = list(chosen)
    while missing:
        best = max(cases, key=lambda case: len(missing & coverage[case]))
        kept.append(best)
        missing -= coverage[best]
    return kept or cases


def _uses_server(case: pytest.Item) -> bool:
    return not {"_servers", "own_server"}.isdisjoint(case.fixturenames)  # type: ignore[attr-defined]


def _coverage(case: pytest.Item) -> set[str]:
    """Return what a case tries: each value, and for ``on_each_server`` the value on its server."""
    values = _values(case)
    paired = {name for mark in case.iter_markers("on_each_server") for name in mark.args}
    alone = {f"{name}={value}" for name, value in values.items()}
    return alone | {f"{name}={values[name]} on {_server(case)}" for name in paired & values.keys()}


def _server(case: pytest.Item) -> str | None:
    values = _values(case)
    return values.get("server_kind") or values.get("family")


def _values(case: pytest.Item) -> dict[str, str]:
    """Return the values of the parameters of a case, in words that can be compared."""
    parameters = case.callspec.params if hasattr(case, "callspec") else {}
    return {
        name: repr(value) if not isinstance(value, str) else value
        for name, value in parameters.items()
    }
