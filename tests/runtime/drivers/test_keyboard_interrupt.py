"""KeyboardInterrupt at chosen points of ``acquire``, ``renew``, ``release`` and ``__enter__``.

``test_interrupts.py`` tries all the points at which a signal handler can run.
"""

import threading
from collections.abc import Callable
from typing import Any

import pytest

import fencedlock
from fencedlock._base.handle import Handle
from fencedlock._core.claims import Hold
from tests.runtime import helpers
from tests.support.fixture_types import Connect, NewContender
from tests.support.servers import LockServer
from tests.support.waiting import eventually

server = helpers.server  # runs a test once on each family of servers


def test_ctrl_c_during_acquire_removes_the_waiter(
    server: LockServer,
    client: fencedlock.Client,
    contender: NewContender,
    ctrl_c: Callable[[], None],
    name: str,
) -> None:
    other = contender("process", client)
    other.ask("acquire", name)
    lock = fencedlock.FairLock(name, client=client)

    def interrupt() -> None:
        # Wait for the response, because an interrupted request leaves a long-lived tombstone.
        claims = client._state.claims
        eventually(lambda: any(claim.issued is not None for claim in list(claims.values())))
        ctrl_c()

    thread = threading.Thread(target=interrupt)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()
    thread.join()
    assert client.inspect(name).waiters == ()
    assert not lock._is_owned()
    other.ask("release", name)
    eventually(lambda: server.leftovers(name) == set())


class _InterruptedOnce(dict[Any, Any]):
    """A dict that raises KeyboardInterrupt just after its first ``pop``."""

    interrupted = False

    def pop(self, *arguments: Any) -> Any:
        popped = super().pop(*arguments)
        if not self.interrupted:
            self.interrupted = True
            raise KeyboardInterrupt
        return popped


def test_ctrl_c_during_renew_keeps_all_renewals_scheduled(
    client: fencedlock.Client, name: str
) -> None:
    """A renewal also schedules the renewals of earlier holds, including other threads' holds."""
    locks = [fencedlock.RLock(f"{name}/{number}", client=client) for number in range(2)]
    heartbeat = client._state.scheduler
    with heartbeat._mutex:  # keeps the heartbeat thread from scheduling the holds first
        for lock in locks:
            lock.acquire()
        newcomers = _InterruptedOnce(heartbeat._due_times._newcomers)
        heartbeat._due_times._newcomers = newcomers
        with pytest.raises(KeyboardInterrupt):
            locks[0].renew()
        assert {hold.bound.name for hold in heartbeat.holds()} == {lock.name for lock in locks}
    for lock in locks:
        lock.release()
    assert heartbeat.holds() == []


def test_ctrl_c_during_release_ends_ownership_and_frees_the_lock(
    server: LockServer,
    client: fencedlock.Client,
    connect: Connect,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lock, stranger = (
        fencedlock.RLock(name, client=client),
        fencedlock.RLock(name, client=connect(server.url)),
    )
    bound = client._state.entry(name).bound
    lock.acquire()
    release = type(bound).release

    def interrupted(*arguments: Any, **options: Any) -> object:
        monkeypatch.setattr(type(bound), "release", release)
        raise KeyboardInterrupt

    monkeypatch.setattr(type(bound), "release", interrupted)
    with pytest.raises(KeyboardInterrupt):
        lock.release()
    assert not lock._is_owned()
    assert stranger.acquire(timeout=5)  # the lock is released in the background
    assert lock.acquire(False) is False
    stranger.release()
    with lock:
        lock.ensure_held()


def test_ctrl_c_entering_a_nested_with_block_releases_only_one_level(
    client: fencedlock.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = fencedlock.RLock(name, client=client)
    reported: list[Any] = []
    with lock:
        with monkeypatch.context() as patch:
            patch.setattr(Hold, "fencing_token", property(_interrupt))
            patch.setattr(client._state.scheduler, "dropped", reported.append)
            with pytest.raises(KeyboardInterrupt), lock:
                pass
        assert lock.depth == 1
        # If a hold were reported, the heartbeat would release the outer level too.
        assert [each.hold for each in reported] == [None]


def test_ctrl_c_entering_a_with_block_leaves_the_lock_free(
    client: fencedlock.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = fencedlock.RLock(name, client=client)
    with monkeypatch.context() as patch:
        patch.setattr(Handle, "enter_thread", _interrupt)
        with pytest.raises(KeyboardInterrupt), lock:
            pass
    assert not lock._is_owned()
    assert not lock.locked()


def _interrupt(*_: object, **__: object) -> None:
    raise KeyboardInterrupt
