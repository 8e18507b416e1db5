"""The hash of waiters expires no later than the queue, whose entries lead to its fields."""

import pytest

from fencedlock._backends.redis.scripts import keys_of, lock_key, scripts_of
from tests.support.servers import RedisServer

SHORT_TTL_MS = 5000
NEVER_US = 2**53 - 1
ORDINARY = "1 inbox:"
AFTER_FAILOVER = "2 inbox:"
POLLING = "1!inbox:"
"""Values of the scripts' argument ``channels``, which ``queue.lua`` describes."""


class Scripts:
    """Calls the scripts of one lock for clients that have not subscribed."""

    def __init__(self, server: RedisServer, name: str, kind: str) -> None:
        self._server = server
        self._keys = keys_of(lock_key("fencedlock", name))
        self._scripts = scripts_of().shared if kind == "shared" else scripts_of()
        self._holder = "60000ms 1,1, host/1/1" if kind == "shared" else "60000ms host/1/1"
        self.acquire("holder")
        for client in ("first", "second"):
            self.acquire(client)  # joins the queue
            self.acquire(client)  # sends a keepalive

    def acquire(self, client: str, channels: str = ORDINARY) -> None:
        claim = f"{client}/1/1"
        entry = f"{claim} 10000 0 {self._holder}"
        arguments = (claim, 0, NEVER_US, self._holder, f"q1 {channels}", entry)
        self._run(self._scripts.acquire.text, *arguments)

    def release(self, channels: str = ORDINARY) -> None:
        with self._server.client() as raw:
            token = raw.hget(self._keys[0], "token")
        self._run(self._scripts.release.text, "holder/1/1", token, 0, channels)

    def shorten_ttls(self) -> None:
        _, queue, waiters, _ = self._keys
        with self._server.client() as raw:
            assert raw.pexpire(queue, SHORT_TTL_MS)
            assert raw.pexpire(waiters, SHORT_TTL_MS)

    def assert_both_ttls_renewed(self) -> None:
        _, queue, waiters, _ = self._keys
        with self._server.client() as raw:
            assert raw.pttl(queue) >= raw.pttl(waiters) > SHORT_TTL_MS

    def _run(self, script: str, *arguments: str | int) -> None:
        with self._server.client() as raw:
            raw.eval(script, len(self._keys), *self._keys, *arguments)


@pytest.fixture(params=["exclusive", "shared"])
def scripts(request: pytest.FixtureRequest, server: RedisServer, name: str) -> Scripts:
    """A lock with a holder and two waiters."""
    return Scripts(server, name, request.param)


def test_a_keepalive_renews_both_keys(scripts: Scripts) -> None:
    for channels in (ORDINARY, POLLING):
        scripts.shorten_ttls()
        scripts.acquire("first", channels)
        scripts.assert_both_ttls_renewed()


def test_a_keepalive_that_gets_the_lock_renews_both_keys(scripts: Scripts) -> None:
    scripts.release()
    scripts.shorten_ttls()
    scripts.acquire("first")
    scripts.assert_both_ttls_renewed()


def test_a_waiter_that_is_missing_after_a_failover_renews_both_keys(scripts: Scripts) -> None:
    scripts.shorten_ttls()
    scripts.release(AFTER_FAILOVER)
    scripts.assert_both_ttls_renewed()
