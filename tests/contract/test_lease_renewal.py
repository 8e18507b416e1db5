"""Lease renewal when responses are lost or other requests fail."""

import threading
import time
from typing import Any

import pytest

import fencedlock
from fencedlock.errors import BackendError
from tests.support.fixture_types import Connect
from tests.support.proxy import LOSE, LOSE_REPLY


def test_a_shorter_ttl_applies_even_if_the_response_is_lost(
    remote: fencedlock.Client, client: fencedlock.Client, wire: Any, name: str
) -> None:
    lock = fencedlock.RLock(name, ttl=300, client=remote)
    with lock:
        wire.rule = lambda request: LOSE_REPLY if wire.is_call(request, "renew") else None
        with pytest.raises(fencedlock.BackendUnavailableError):
            lock.renew(ttl=30)
        assert lock.remaining() <= 30
        wire.rule = lambda request: None


class TestRenewalsContinue:
    """A healthy hold is renewed, whatever else goes wrong."""

    def survives(self, lock: fencedlock.RLock, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            lock.ensure_held()
            time.sleep(0.02)

    def test_renewals_continue_while_a_release_gets_no_response(
        self, connect: Connect, wire: Any, name: str
    ) -> None:
        # Each timeout costs a connection, so the lease must leave time for slow handshakes.
        client = connect(wire.url, ttl=30, socket_timeout=2)
        stuck, healthy = (
            fencedlock.RLock(f"{name}/stuck", client=client),
            fencedlock.RLock(f"{name}/healthy", ttl=3, client=client),
        )
        stuck.acquire()
        with healthy:
            wire.rule = lambda request: (
                LOSE
                if wire.is_call(request, "release") and wire.mentions(request, b"stuck")
                else None
            )
            stuck.release()
            self.survives(healthy, 5)
            wire.rule = lambda request: None

    def test_the_scheduler_continues_after_a_failed_cleanup(
        self, remote: fencedlock.Client
    ) -> None:
        def refuse(timeout_seconds: float) -> None:
            raise BackendError("WRONGTYPE")

        done = threading.Event()
        remote._state.scheduler.clean_up(
            "one that is refused", refuse, lambda: time.monotonic() + 5
        )
        remote._state.scheduler.clean_up(
            "one that works", lambda timeout_seconds: done.set(), lambda: time.monotonic() + 5
        )
        assert done.wait(10)
