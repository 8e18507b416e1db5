"""Applies the markers that depend on a test's parameters. pyproject.toml describes all markers.

Tests are selected only by pytest's own means: paths, ``-m`` and ``-k``. This plugin drops the cases
that a backend cannot run, and reduces the combinations of each test's parameters in two steps:

- CI leaves out the cases that their author has marked as ``slow``. Among the rest, it tries each
  value once, on the main servers. These cases are marked as ``ci``, and the others as ``variant``.
  So each case is exactly one of ``ci``, ``variant`` and ``slow``.
- The release checks add cases for the values that are still missing, such as the other kinds of
  server. For a test that is marked as ``expensive``, they add only a few. All other cases are also
  marked as ``exhaustive``.
"""

import random
from collections import defaultdict
from pathlib import Path

import pytest

from fencedlock._backends.etcd.backend import EtcdBackend
from fencedlock._backends.memory.backend import MemoryBackend
from fencedlock._backends.postgresql.capabilities import CAPABILITIES as POSTGRESQL_CAPABILITIES
from fencedlock._backends.redis.quorum.backend import QuorumBackend

MAIN_SERVERS = {"valkey", "etcd35", "postgresql18", "memory"}
"""One kind of lock server for each backend. They need only wheels."""

CAPABILITIES = {
    "etcd": EtcdBackend.capabilities,
    "memory": MemoryBackend.capabilities,
    "pgbouncer": POSTGRESQL_CAPABILITIES,
    "postgresql": POSTGRESQL_CAPABILITIES,
    "quorum": QuorumBackend.capabilities,
}
"""The capabilities by the prefix of a kind of server. All other kinds have every feature."""


def pytest_report_header(config: pytest.Config) -> list[str]:
    return [] if config.option.markexpr else ["To run only the tests of CI, add -m ci."]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import only the files with smoke tests for a smoke run, which lacks most other packages."""
    if collection_path == config.rootpath / "tests/ordinary":
        return True  # It has its own packages. pytest still collects it if the command names it.
    if config.option.markexpr not in ("smoke", "smoke and ci"):
        return None
    files = collection_path.rglob("test_*.py") if collection_path.is_dir() else [collection_path]
    return None if any(b"mark.smoke" in file.read_bytes() for file in files) else True


@pytest.hookimpl(tryfirst=True)  # before pytest applies -m
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if _is_possible(item)]
    cases_by_test = defaultdict(list)
    for item in items:
        cases_by_test[item.nodeid.partition("[")[0]].append(item)
    for test, cases in cases_by_test.items():
        for_ci = _cases_for_ci(cases)
        for_release = _cases_for_release(test, cases, for_ci)
        for case in for_ci:
            case.add_marker("ci")
        for case in set(cases) - set(for_ci):
            if not case.get_closest_marker("slow"):
                case.add_marker("variant")
        for case in set(cases) - set(for_release):
            case.add_marker("exhaustive")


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


def _cases_for_ci(cases: list[pytest.Item]) -> list[pytest.Item]:
    """Return the cases of one test that CI runs. They use the main servers if possible."""
    cases = [case for case in cases if not case.get_closest_marker("slow")]
    cases = [case for case in cases if _values(case).get("server_kind") in MAIN_SERVERS] or cases
    return _representative_cases(_on_relevant_servers(cases), chosen=[])


def _cases_for_release(
    test: str, cases: list[pytest.Item], for_ci: list[pytest.Item]
) -> list[pytest.Item]:
    """Return the cases of one test that the release checks run, including those of CI.

    Each test has an order of its own, which is the same in every run. Otherwise all tests would
    combine a kind of server with the same kind of contender.
    """
    cases = _on_relevant_servers(cases)
    shuffled = random.Random(test).sample(cases, len(cases))
    kept = _representative_cases(shuffled, chosen=for_ci)
    added = [case for case in kept if case not in for_ci]
    if expensive := cases[0].get_closest_marker("expensive"):
        added = added[: expensive.kwargs["cases"]]
    return for_ci + added


def _on_relevant_servers(cases: list[pytest.Item]) -> list[pytest.Item]:
    if cases and cases[0].get_closest_marker("server_independent"):
        return [case for case in cases if _server(case) in ("valkey", "redis")] or cases
    return cases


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
