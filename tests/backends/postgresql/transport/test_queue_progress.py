"""Which responses keep a caller in the queue. ``test_absent_standby.py`` has the reason."""

from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from fencedlock._platform.clock import now_seconds
from tests.backends.postgresql.services import NewService, Service, results
from tests.support.proxy import HOLD


def time_out(service: Service) -> None:
    """Let one request get no response."""
    service.link.rule = lambda request: HOLD if b"inspect_v1" in request else None
    with pytest.raises(fencedlock.BackendUnavailableError):
        service.client._state.backend.ping(0.1)
    service.link.rule = lambda _request: None


def is_progress(service: Service, request: Callable[[], object]) -> bool:
    began_at = now_seconds()
    request()
    return service.client._state.responded_at(None) > began_at


@pytest.mark.parametrize("commit", ["grant", "renewal"])
def test_after_a_timeout_responses_count_again_from_the_next_commit(
    commit: str, new_service: NewService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencedlock._transport.progress.SLOW_HANDSHAKE_SECONDS", 0.0)
    service = new_service()
    held, free = service.locks("held", "free")
    held.acquire()
    assert is_progress(service, service.client.ping)
    time_out(service)
    assert not is_progress(service, service.client.ping)  # and neither is its handshake
    assert is_progress(service, free.acquire if commit == "grant" else held.renew)
    assert is_progress(service, service.client.ping)


def test_without_commits_a_hang_matters_for_two_socket_timeouts(
    new_service: NewService, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = new_service(socket_timeout=600)
    time_out(service)
    for seconds, expected in [(1100, True), (1200, False)]:
        with monkeypatch.context() as patch:
            clock = "fencedlock._backends.postgresql.transport.pool.now_seconds"
            patch.setattr(clock, lambda seconds=seconds: now_seconds() + seconds)
            assert service.pool.doubts_commits() is expected


def test_a_request_that_skips_the_queue_counts_only_if_it_commits(new_service: NewService) -> None:
    service = new_service()
    backend: Any = service.client._state.backend
    (lock,) = service.locks("x")
    lock.acquire()
    before = service.pool.responded_at
    backend._server.ask(lambda _deadline_us: "SELECT 1", 60, is_urgent=True)
    assert service.pool.responded_at == before
    lock.renew()
    assert service.pool.responded_at > before


@pytest.mark.parametrize("locks_are_free", [True, False])
def test_a_crowd_outlasts_its_timeout_on_a_healthy_server(
    locks_are_free: bool, new_service: NewService, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue needs six seconds, which is more than a try and its repeat would get."""
    monkeypatch.setattr("fencedlock._backends.postgresql.group_commit.MAX_RIDERS", 0)
    service = new_service(socket_timeout=3)
    names = [f"orders/{number}" for number in range(60)]
    if locks_are_free:
        time_out(service)
    else:
        assert all(lock.acquire() for lock in service.locks(*names))
    service.link.round_trip_seconds = 0.1
    tries = [service.threads.submit(lock.acquire, False) for lock in service.locks(*names)]
    assert results(tries) == [locks_are_free] * len(names)
    service.link.round_trip_seconds = 0
