"""A row of the table, and the holder that acts it out and records what it is told."""

import asyncio
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from enum import Enum
from types import ModuleType
from typing import Any

import fencedlock
import fencedlock.asyncio
from fencedlock._core.capabilities import Feature

TTL_SECONDS = 600
"""No renewal is due during a test, so no renewal finds a loss that a release has missed."""

PATIENCE_SECONDS = 60


class End(Enum):
    """How a way to hold treats its release. The table of expectations has an entry for each."""

    RAISES = "the release raises an error for a lost lock"
    QUIET = "the release never raises an error"
    KEEPS = "the lock stays unavailable after the release"
    DETACHES = "the lock is detached instead of released"
    DEPOSES = "Election.run() does not return the result of a lost term"


class DeposedError(Exception):
    """Stands for a call of ``Election.run`` that has discarded the result of its function."""


@dataclass(frozen=True)
class Way:
    """A way to hold a lock: a function that acquires it, calls ``holder.work``, and ends it."""

    function: Callable[[Holder], Any]
    public_name: str
    """The class or decorator that ``holder.make`` calls."""
    uses: tuple[str, ...]
    """The public methods that the function tests. Those of other classes are ``Class.method``."""
    end: End
    needs: Feature | None
    is_cancelled_by_loss: bool

    @property
    def is_async(self) -> bool:
        return inspect.iscoroutinefunction(self.function)

    @property
    def package(self) -> ModuleType:
        return fencedlock.asyncio if self.is_async else fencedlock

    def __str__(self) -> str:
        world = "task" if self.is_async else "thread"
        return f"{world}: {self.public_name}: {self.function.__name__}"


class Ways(list[Way]):
    """The rows of one module."""

    def of[Function: Callable[..., Any]](
        self,
        *public_names: str,
        uses: str = "",
        end: End = End.RAISES,
        needs: Feature | None = None,
        is_cancelled_by_loss: bool = False,
    ) -> Callable[[Function], Function]:
        """Return a decorator that adds a row for each of these classes or decorators."""

        def add(function: Function) -> Function:
            for name in public_names:
                feature = Feature.SHARED_LOCKS if name in _SHARED else needs
                self.append(
                    Way(function, name, tuple(uses.split()), end, feature, is_cancelled_by_loss)
                )
            return function

        return add


_SHARED = {"Semaphore", "BoundedSemaphore", "Permit", "RWLock", "ReadLock", "WriteLock", "limited"}


class Holder:
    """One cell of the table: a thread or task that holds a lock in one way.

    The holder keeps no lock object, as a function that has returned keeps none.
    """

    def __init__(self, way: Way, prefix: str, client: fencedlock.Client, wire: Any) -> None:
        self.way = way
        self.client = client
        self.wire = wire
        """The proxy between the client and the server, if the column needs one."""
        self.name = f"{prefix}/m"
        """The lock that the column's fault takes away."""
        self.earlier_name = f"{prefix}/a"
        self.later_name = f"{prefix}/z"
        self.bystander: str | None = None
        """The other lock of a MultiLock."""
        self.reported: list[str] = []
        """The name of the lock, for each call of ``on_lost``."""
        self.lost: Any = None
        """The event ``lost``, if this way has one."""
        self.is_working = threading.Event()
        self.may_finish: Future[None] = Future()
        self.may_finish.set_running_or_notify_cancel()  # A cancelled task can't cancel it now.
        self.has_ended = threading.Event()
        self.ending = "does not end"
        self.hears_client = True
        """False if the client's ``on_lost`` does not count, because the lock has its own."""

    # --- for the ways to hold

    def make(self, public_name: str = "", **options: Any) -> Any:
        """Return an object of the row's class, or the row's decorator."""
        public_name = public_name or self.way.public_name
        if public_name == "Permit":
            return self.make("Semaphore", **options).permit()
        if public_name == "ReadLock":
            return self.make("RWLock", **options).read
        if public_name == "WriteLock":
            return self.make("RWLock", **options).write
        if public_name == "limited":
            return fencedlock.limited(self.name, 1, client=self.client, **options)
        if public_name == "exclusive":
            return fencedlock.exclusive(self.name, client=self.client, **options)
        return getattr(self.way.package, public_name)(self.name, client=self.client, **options)

    def group(self, lock: Any, bystander: str) -> Any:
        """Return a MultiLock of this lock and another one, which the fault does not take away."""
        self.bystander = bystander
        package = self.way.package
        return package.MultiLock([lock, package.Lock(bystander, client=self.client)])

    def on_lost(self, lock: Any, _reason: str) -> None:
        self.reported.append(lock.name)

    def work(self, lock: Any = None) -> None:
        """Wait under the lock until the column lets the holder finish."""
        self._begin_work(lock)
        self.may_finish.result()

    async def work_in_task(self, lock: Any = None) -> None:
        self._begin_work(lock)
        await asyncio.wrap_future(self.may_finish)

    def _begin_work(self, lock: Any) -> None:
        self.lost = None if lock is None else lock.lost
        self.is_working.set()

    # --- for the test

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the thread or task, and wait until it holds its lock."""
        if self.way.is_async:
            asyncio.run_coroutine_threadsafe(self._run_in_task(), loop)
        else:
            threading.Thread(target=self._run, daemon=True).start()
        assert self.is_working.wait(PATIENCE_SECONDS), f"{self.way}: {self.ending}"

    def finish(self) -> None:
        """Let the work end, without waiting for the release."""
        if not self.may_finish.done():
            self.may_finish.set_result(None)

    def _run(self) -> None:
        try:
            self.way.function(self)
        except Exception as error:
            self._end(error)
        else:
            self._end(None)

    async def _run_in_task(self) -> None:
        try:
            await self.way.function(self)
        except (Exception, asyncio.CancelledError) as error:
            self._end(error)
        else:
            self._end(None)

    def _end(self, error: BaseException | None) -> None:
        """Record how the way has ended. The error is not kept, because it refers to the lock."""
        if error is None:
            self.ending = "returns"
        elif isinstance(error, fencedlock.LockLostError) and error.lock != self.name:
            self.ending = "LockLostError for the other lock"
        else:
            self.ending = type(error).__name__
        self.has_ended.set()
