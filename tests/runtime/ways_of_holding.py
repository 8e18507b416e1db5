"""Each way of holding a lock, for ``test_second_interrupt.py`` and ``stress_interrupts.py``."""

import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from typing import Any

import pytest

import fencedlock
from tests.support.waiting import eventually, is_free, wait_for_heartbeat

TTL_SECONDS = 600.0
PATIENCE_SECONDS = 60.0

MARKS = [
    pytest.mark.usefixtures("quiet_destructors"),
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]


@pytest.fixture
def quiet_destructors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python reports an interrupt in a destructor, and then ignores it."""
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)


class Way:
    """A way of holding a lock. ``act`` is interrupted, and ``again`` holds the lock afterwards."""

    def __init__(self, client: fencedlock.Client, other: fencedlock.Client, name: str) -> None:
        self.client = client
        self.other = other
        self.name = name
        self.names = [name]
        self.lock: Any = self.make()

    def make(self) -> Any:
        return fencedlock.RLock(self.name, client=self.client)

    def prepare(self) -> None:
        """Run before ``act``, without interrupts."""

    def act(self) -> None:
        with self.lock:
            pass

    def finish(self) -> None:
        """Run after ``act``, without interrupts."""

    def again(self) -> AbstractContextManager[object]:
        return self.lock.within(PATIENCE_SECONDS)  # type: ignore[no-any-return]


class WithLock(Way):
    def make(self) -> Any:
        return fencedlock.Lock(self.name, client=self.client)


class Nested(Way):
    def act(self) -> None:
        with self.lock, self.lock:
            pass


class Inner(Way):
    """The outer level must survive."""

    def prepare(self) -> None:
        self.lock.acquire()

    def finish(self) -> None:
        wait_for_heartbeat(self.client)
        assert self.lock.depth == 1
        self.lock.release()


class Within(Way):
    def act(self) -> None:
        with self.lock.within(PATIENCE_SECONDS):
            pass


class Acquire(Way):
    """A call that raises leaves nothing held."""

    is_acquired = False

    def act(self) -> None:
        self.is_acquired = self.lock.acquire()

    def finish(self) -> None:
        if self.is_acquired:
            self.is_acquired = False
            self.lock.release()


class Busy(Way):
    def prepare(self) -> None:
        self.theirs = fencedlock.Lock(self.name, client=self.other)
        assert self.theirs.acquire(timeout=PATIENCE_SECONDS)

    def act(self) -> None:
        with suppress(fencedlock.AcquireTimeoutError), self.lock.within(0.002):
            pass

    def finish(self) -> None:
        self.theirs.release()


class Contended(Way):
    """The thread waits for a holder in another client, and two local threads wait for it."""

    def prepare(self) -> None:
        self.theirs = fencedlock.Lock(self.name, client=self.other)
        assert self.theirs.acquire(timeout=PATIENCE_SECONDS)
        self.has_acted = False
        self.pool = ThreadPoolExecutor(3)
        self.jobs: list[Future[None]] = []
        self.director = self.pool.submit(self.direct)

    def direct(self) -> None:
        claims = self.client._state.claims
        eventually(lambda: self.has_acted or self.other.inspect(self.name).waiters)
        self.jobs += [self.pool.submit(self.visit) for _ in range(2)]
        eventually(lambda: self.has_acted or len(claims) == 3)
        self.theirs.release()

    def visit(self) -> None:
        with self.again():
            pass

    def finish(self) -> None:
        self.has_acted = True
        self.director.result()
        self.pool.shutdown()
        for job in self.jobs:
            job.result()


class Detach(Way):
    def act(self) -> None:
        with self.lock:
            self.lock.detach(ttl=0.1)

    def finish(self) -> None:
        info = self.other.inspect(self.name)
        if info.detached and info.token_number:  # it would end in 0.1 s
            self.other._state.entry(self.name).bound.force_release(
                info.token_number, PATIENCE_SECONDS
            )


class Attaching(Way):
    def prepare(self) -> None:
        self.lock.acquire()
        self.secret = self.lock.detach()

    def act(self) -> None:
        with self.lock.attaching(self.secret):
            pass

    def finish(self) -> None:
        wait_for_heartbeat(self.client)  # a withdrawal leaves the lock detached
        with (
            suppress(fencedlock.NotOwnedError),
            fencedlock.Lock(self.name, client=self.other).attaching(self.secret),
        ):
            pass


class WithSemaphore(Way):
    def make(self) -> Any:
        return fencedlock.BoundedSemaphore(self.name, 1, client=self.client)

    def again(self) -> AbstractContextManager[object]:
        return self.lock.permit(timeout=PATIENCE_SECONDS)  # type: ignore[no-any-return]


class WithPermit(WithSemaphore):
    def act(self) -> None:
        self.permit = self.lock.permit()
        with self.permit:
            pass


class AcquireSemaphore(Acquire, WithSemaphore):
    def finish(self) -> None:
        super().finish()
        with pytest.raises(ValueError, match="too many times"):
            self.lock.release()


class Read(Way):
    def make(self) -> Any:
        return fencedlock.RWLock(self.name, client=self.client).read


class Write(Way):
    def make(self) -> Any:
        self.both = fencedlock.RWLock(self.name, client=self.client)
        return self.both.write


class Downgrade(Write):
    def act(self) -> None:
        with self.lock:
            self.both.downgrade()

    def finish(self) -> None:
        wait_for_heartbeat(self.client)  # until then, writing would be an upgrade


class Multi(Way):
    def make(self) -> Any:
        self.names = [f"{self.name}/a", f"{self.name}/b"]
        locks = [
            fencedlock.RLock(self.names[0], client=self.client),
            fencedlock.Lock(self.names[1], client=self.client),
        ]
        return fencedlock.MultiLock(locks)


class AcquireMulti(Acquire, Multi):
    pass


class BusyMulti(Multi, Busy):
    def prepare(self) -> None:
        self.theirs = fencedlock.Lock(self.names[1], client=self.other)
        assert self.theirs.acquire(timeout=PATIENCE_SECONDS)


class Run(Way):
    def make(self) -> Any:
        return fencedlock.Election(self.name, client=self.client)

    def act(self) -> None:
        self.lock.run(lambda _: None)

    def again(self) -> AbstractContextManager[object]:
        return self.lock.campaign(PATIENCE_SECONDS)  # type: ignore[no-any-return]


class Campaign(Run):
    term: fencedlock.Term | None = None

    def act(self) -> None:
        self.term = self.lock.campaign()

    def finish(self) -> None:
        if self.term is not None:
            self.term.release()
            self.term = None


class WithTerm(Run):
    """The term starts before the with block, so it is still held if the block is not entered."""

    def prepare(self) -> None:
        self.term = self.again()
        self.has_begun = False

    def act(self) -> None:
        with self.term:
            self.has_begun = True

    def finish(self) -> None:
        if not self.has_begun:
            self.lock.resign()


class Exclusive(Way):
    def act(self) -> None:
        self.function()

    def make(self) -> Any:
        self.function = fencedlock.exclusive(self.name, client=self.client)(lambda: None)
        return fencedlock.FairLock(self.name, client=self.client)


class Limited(Exclusive, WithSemaphore):
    def make(self) -> Any:
        self.function = fencedlock.limited(self.name, 1, client=self.client)(lambda: None)
        return fencedlock.Semaphore(self.name, 1, client=self.client)


class ConditionWait(Way):
    def prepare(self) -> None:
        self.condition = threading.Condition(self.lock)

    def act(self) -> None:
        with self.lock:
            self.condition.wait(0)


WAYS = [
    *(Way, WithLock, Nested, Inner, Within, Acquire, Busy, Contended, Detach, Attaching),
    *(WithSemaphore, WithPermit, AcquireSemaphore, Read, Write, Downgrade),
    *(Multi, AcquireMulti, BusyMulti, Run, Campaign, WithTerm, Exclusive, Limited, ConditionWait),
]


def check(way: Way) -> None:
    way.finish()
    with way.again():
        wait_for_heartbeat(way.client)
        assert all(way.other.inspect(name).locked for name in way.names)
    eventually(lambda: all(is_free(way.other, name) for name in way.names), PATIENCE_SECONDS)
