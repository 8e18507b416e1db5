"""Runs ``stress.py`` for a few seconds, and shows that it notices failures."""

import pytest

import fencedlock
from tests.support.fixture_types import ServerOf
from tests.support.servers import RedisServer
from tests.tools import stress


@pytest.mark.parametrize("family", ["redis", "etcd", "postgresql"])
def test_locks_stay_exclusive_and_never_stall(family: str, server_of: ServerOf, name: str) -> None:
    seconds = 2 if family == "redis" else 5
    assert stress.run(stress.Plan(server_of(family).url, name, seconds))


def test_an_overlap_is_noticed() -> None:
    referee = stress.Referee()
    first = fencedlock.FencingToken("Lock", 1)
    referee.enter(first, stress.ALONE)
    referee.enter(fencedlock.FencingToken("Lock", 2), stress.ALONE)
    assert not referee.has_failed
    referee.confirm(first)
    assert referee.has_failed


@pytest.mark.parametrize("value", [1, 2])
def test_a_token_that_does_not_increase_is_noticed(value: int) -> None:
    referee = stress.Referee()
    referee.enter(fencedlock.FencingToken("Lock", 2), stress.ALONE)
    referee.enter(fencedlock.FencingToken("Lock", value), stress.ALONE)
    assert referee.has_failed


def test_a_stall_is_reported_with_the_stacks(
    server: RedisServer, client: fencedlock.Client, name: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with fencedlock.Lock(f"{name}/Lock", client=client):
        assert not stress.run(stress.Plan(server.url, name, seconds=30))
    errors = capfd.readouterr().err
    assert ": stall: " in errors
    assert errors.count("--- thread MainThread") == stress.PROCESSES
