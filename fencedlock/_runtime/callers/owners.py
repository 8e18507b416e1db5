"""Identifies the thread, task or handle that owns a hold, and generates the ids of claims.

A reentrant lock must recognize its owner, and the heartbeat must notice when an owner has ended. A
thread id serves neither purpose: the system reuses ids, and all tasks of an event loop share one.
Each thread and task therefore gets an :class:`Owner` object at its first use. The object refers to
its thread or task only weakly, so a hold does not keep either of them alive.

This module deliberately has no mutex, because every acquisition uses it. Each class and each global
says who changes it.
"""

import itertools
import os
import socket
import struct
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from functools import cache, partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, Protocol, cast

from fencedlock._core.claims import Claim, Hold, Owner
from fencedlock._core.messages import THREAD_NAME_MARK
from fencedlock._platform.clock import unix_seconds
from fencedlock._platform.ids import text_of
from fencedlock._platform.interrupts import raise_if_handlers
from fencedlock._platform.process import finalizing_error, in_child
from fencedlock._runtime.callers.pool_jobs import running_job
from fencedlock.errors import ConfigurationError

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

MAX_NAME = 40
"""How many characters of a thread's or a task's name are included in the holder id."""

_threads: Mapping[int, threading.Thread] = getattr(threading, "_active", {})
"""The private table of the threads that ``threading`` knows. Without it, no names are shown.

``current_thread()`` would add a dummy thread to that table for each greenlet.
"""


@cache
def _process_address() -> str:
    """Return the host and the process id. A forked child clears the cache."""
    return f"{ascii(socket.gethostname())[1:-1]}/{os.getpid()}"


def _shown(name: str) -> str:
    """Return a name as a part of a holder id, which is ASCII and has no spaces."""
    return ascii(name)[1:-1].replace(" ", "_")[:MAX_NAME]


class _Life:
    """An object that is freed with its thread, because only thread-local storage refers to it."""

    __slots__ = ("__weakref__",)


class Dropped(weakref.ref[partial[None]]):
    """A weak reference to the ``__exit__`` of a ``with`` statement.

    If that ``__exit__`` is freed without having run, the reference is passed to the heartbeat.
    ``_sync/statements.py`` has the implementation.
    """

    __slots__ = ()

    hold: Hold | None
    """The hold that the statement has entered and not yet left. The runtime only reads it."""
    manager_id: int
    """Identifies the statement's context manager, without keeping it alive."""
    interrupted: Dropped | None
    """The statement that the same caller was about to enter when this statement began."""

    def all_watches(self) -> list[Dropped]:
        """Return the list that keeps this reference alive. The statement must not have ended."""
        raise NotImplementedError

    def entered(self, hold: Hold, dropped: Callable[[Dropped], None]) -> None:
        """Record the hold that the statement has entered, and the way to the hold's heartbeat."""
        raise NotImplementedError

    def take_hold(self) -> Hold | None:
        """Return the hold that the statement has not left, and forget it."""
        raise NotImplementedError


class Caller(Owner):
    """A thread or a task: an owner that runs code, as opposed to a handle."""

    __slots__ = ("entering",)

    def __init__(self, holder: str, thread: Owner) -> None:
        super().__init__(next(_numbers), holder, thread)
        self.entering: Dropped | None = None
        """The reference for the ``with`` statement that this owner is about to enter.

        Only the thread or task itself changes it, so it needs no mutex.
        """

    def expect_statement(self, statement: Dropped, manager: object) -> None:
        """Record that a ``with`` statement has looked up the ``__exit__`` of this manager.

        Interrupts: reentrant. The statement of a signal handler, or of a subclass's ``__enter__``,
        may begin before the previous statement has been taken.
        """
        statement.manager_id = id(manager)
        interrupted = self.entering
        while interrupted is not None and interrupted() is None:  # it has ended without entering
            interrupted = interrupted.interrupted
        statement.interrupted = interrupted
        self.entering = statement

    def take_statement(self, manager: object) -> Dropped | None:
        """Return the statement that is entering this manager, if there is one, and forget it."""
        statement = self.entering
        # The heartbeat may be about to read an ended statement, and would release its hold.
        while statement is not None and statement() is None:
            statement = statement.interrupted
        if statement is None or statement.manager_id != id(manager):
            return None  # the __enter__ of a subclass may enter another lock first
        self.entering = statement.interrupted
        return statement


class HasClaim(Protocol):
    """An acquisition, or the hold of a release."""

    @property
    def claim(self) -> Claim | None:
        """Its claim, if it has one yet."""


class ThreadOwner(Caller):
    """One thread of one process. Only the thread itself changes the fields."""

    __slots__ = (
        "_ident",
        "_life",
        "_name",
        "_native_id",
        "_process",
        "address",
        "in_progress",
        "is_in_pool",
    )

    kind = "thread"

    def __init__(self, life: _Life) -> None:
        super().__init__("", self)
        self._locate()
        self._ident = threading.get_ident()
        self._life = weakref.ref(life)
        self.in_progress: dict[str, HasClaim] = {}
        """What the thread is acquiring or releasing, by lock name. See ``thread_driver.py``."""
        self.is_in_pool: bool = running_job() is not None
        """True in a thread of a pool. See ``pool_jobs.py``."""

    def alive(self) -> bool:
        return self._life() is not None

    def _locate(self) -> None:
        self._process = _process_address()
        self._native_id = threading.get_native_id()
        self.address: str = f"{self._process}/{self._native_id}"
        """The holder id without a name."""
        self.holder: str = self.address
        self._name = ""

    def update_holder(self) -> None:
        if self._process is not _process_address():  # This greenlet has survived a fork.
            self._locate()
        thread = _threads.get(self._ident)
        if thread is None or (name := thread.name) == self._name:
            return
        # Python gives these names to the threads that it has not started.
        is_unnamed = name == "MainThread" or name.startswith("Dummy-")
        suffix = "" if is_unnamed else f"/{THREAD_NAME_MARK}{_shown(name)}"
        self.holder = self.address + suffix
        self._name = name

    def name(self) -> str:
        if self._name:
            return f"thread {self._name!r}"
        return f"the thread with native id {self._native_id}"


class TaskOwner(Caller):
    """One task of an event loop.

    ``_at_end`` has no mutex. :meth:`at_end` adds a hold when it is acquired, and :meth:`forget`
    removes it in a single dict operation. When the task ends, its loop reports the remaining holds
    from a copy of the dict.
    """

    __slots__ = ("_address", "_at_end", "_name", "_process", "_task")

    kind = "task"

    def __init__(self, task: Any) -> None:
        self._name: str = task.get_name()
        self._task = weakref.ref(task)
        self._at_end: dict[Hold, Callable[[Hold], object]] | None = None
        super().__init__("", this_thread.owner)
        self._locate()

    def _locate(self) -> None:
        thread = this_thread.owner
        self._process = _process_address()
        self._address = thread.address
        self.thread: Owner | None = thread
        self.holder: str = f"{self._address}/{_shown(self._name)}"

    def update_holder(self) -> None:
        if self._process is not _process_address():  # This task has survived a fork.
            self._locate()
        task = self._task()
        if task is not None and (name := task.get_name()) != self._name:
            self.holder = f"{self._address}/{_shown(name)}"
            self._name = name

    def alive(self) -> bool:
        task = self._task()
        if task is None or task.done() or task.get_loop().is_closed():
            return False
        return task.get_loop().is_running() or (self.thread is not None and self.thread.alive())

    def is_running_elsewhere(self) -> bool:
        """Return True if another thread runs the task's loop, whichever thread has started it."""
        task = self._task()
        loop = None if task is None else task.get_loop()
        return loop is not None and loop.is_running() and loop is not running_loop()

    def at_end(self, hold: Hold, report: Callable[[Hold], object]) -> None:
        """Call ``report`` when the task ends, if it still has this hold then."""
        if self._at_end is None:
            task = self._task()
            self._at_end = {}
            if task is not None:
                task.add_done_callback(self._ended)
        self._at_end[hold] = report

    def forget(self, hold: Hold) -> None:
        """Cancel the report for a hold that the task no longer has."""
        at_end = self._at_end  # the task may end in another thread
        if at_end:
            at_end.pop(hold, None)

    def _ended(self, _task: object) -> None:
        holds = self._at_end or {}
        self._at_end = None
        for hold, report in holds.copy().items():
            report(hold)

    def name(self) -> str:
        return f"task {self._name!r}"


class HandleOwner(Owner):
    """A handle that owns its holds itself, whichever thread or task acquires them.

    Any caller may replace ``holder`` (:meth:`here`) and ``_note`` (:meth:`add_note`). There is no
    mutex, because each change is a single assignment, and neither field identifies the owner.
    """

    __slots__ = ("_note",)

    kind = "handle"

    def __init__(self) -> None:
        super().__init__(next(_numbers), this_thread.owner.holder, None)
        self._note: str = ""
        """The suffix of the holder id: a space followed by ASCII text, or the empty string."""

    def add_note(self, text: str) -> None:
        """Append this ASCII text to the holder id of all later claims."""
        self._note = " " + text

    def here(self) -> HandleOwner:
        """Name the calling thread or task in the holder id, and return this owner."""
        caller = current_owner()
        caller.update_holder()
        self.holder: str = caller.holder + self._note
        return self

    def name(self) -> str:
        return "another lock object"


class CandidateOwner(HandleOwner):
    """The owner of a term of an election."""

    __slots__ = ()

    is_candidate: bool = True


class JobsOwner(Owner):
    """What is left of a task that has ended its hold: the executor jobs that it has abandoned.

    ``end`` completes what the task has begun. See ``executor_jobs.py``.
    """

    __slots__ = ("_ends", "jobs")

    kind = "task"

    def __init__(self, former: Owner, jobs: list[Any], end: Callable[[], object]) -> None:
        super().__init__(next(_numbers), former.holder, None)
        self.jobs: list[Any] = jobs
        self._ends = [end]

    def end_hold(self) -> None:
        """Call ``end``, unless another thread was first."""
        self.jobs = []
        try:
            end = self._ends.pop()
        except IndexError:
            return
        end()

    def name(self) -> str:
        return "a cancelled call in an executor"


_numbers = itertools.count(1)


class _FirstUse:
    """Creates the owner of a thread, which then hides this descriptor.

    ``__init__`` can't do that, because a finalizer may need the owner before it has returned.
    """

    def __get__(self, local: _ThisThread | None, _cls: type) -> object:
        return self if local is None else local.begin()


class _ThisThread(threading.local):
    """Creates an owner for each thread at its first use. Each thread changes only its own."""

    owner: ThreadOwner = cast("ThreadOwner", _FirstUse())

    def begin(self) -> ThreadOwner:
        """Create a new owner for this thread, at its first use or after a fork."""
        life = _Life()
        owner = ThreadOwner(life)
        self._life = life
        self.owner = owner
        return owner


this_thread: _ThisThread = _ThisThread()
"""``this_thread.owner`` is the owner of the calling thread."""


def _find_asyncio_loop() -> AbstractEventLoop | None:
    """Return the running event loop of this thread, without importing asyncio.

    No loop can run before the program has imported asyncio. After that, this function replaces
    itself with asyncio's own. Threads that race to do so assign equivalent functions, and
    the other globals are assigned first, so they are set whenever a loop is found.
    """
    global _current_task, _get_running_loop, _python_tasks
    if not hasattr(sys.modules.get("asyncio"), "run"):  # asyncio may be only partly imported.
        return None
    _current_task = sys.modules["asyncio.tasks"].current_task
    _python_tasks = getattr(sys.modules["asyncio.tasks"], "_current_tasks", {})
    _get_running_loop = _running_loop_getter(sys.modules["asyncio.events"])
    return _get_running_loop()


def _running_loop_getter(events: ModuleType) -> Callable[[], AbstractEventLoop | None]:
    """Return a function that returns the running event loop, or None if no loop runs.

    This is the adapter for ``asyncio.events._get_running_loop``. The public function is only the
    fallback, because it raises an exception if no loop runs, which would slow down every thread.
    """

    def fallback() -> AbstractEventLoop | None:
        try:
            loop: AbstractEventLoop = events.get_running_loop()
        except RuntimeError as error:
            raise_if_handlers(error)
            return None
        return loop

    return getattr(events, "_get_running_loop", fallback)


_get_running_loop: Callable[[], AbstractEventLoop | None] = _find_asyncio_loop
_current_task: Callable[[Any], Any]
_python_tasks: Mapping[object, Any]
"""asyncio's private record of the running task of each loop, or an empty dict if it has none.

Only tasks that are implemented in Python appear here, and ``asyncio.current_task()`` overlooks
them. nest-asyncio makes every new task such a task.
"""
_owners_of_tasks: weakref.WeakKeyDictionary[Any, Caller] = weakref.WeakKeyDictionary()
"""The owners of tasks whose class does not allow new attributes.

Only the task itself sets its entry, so there is no mutex.
"""


def running_loop() -> object:
    """Return the event loop that is running in the calling thread, or None."""
    return _get_running_loop()


def running_task() -> Any:
    """Return the task that is running in the calling thread, or None."""
    loop = _get_running_loop()
    return None if loop is None else _python_tasks.get(loop) or _current_task(loop)


def raise_if_no_task(name: str) -> None:
    """Raise ConfigurationError unless asyncio knows the task that is acquiring this lock.

    Without a task, all coroutines of the thread would count as one caller, and would re-enter each
    other's locks. With the wrong task, a timeout or a lost lease would cancel the wrong code.
    """
    loop = _get_running_loop()
    task = None if loop is None else _current_task(loop)
    if task is None or _python_tasks.get(loop, task) is not task:
        if sys.is_finalizing():  # asyncio can't be found any more
            raise finalizing_error(name)
        raise ConfigurationError(
            f"can't acquire lock {name!r}, because asyncio.current_task() does not return the "
            "calling task: await the call in an asyncio task. trio is not supported. If you use "
            "nest-asyncio, replace it with nest-asyncio2"
        )


def current_owner() -> Caller:
    """Return the caller's owner: that of the current task if there is one, or else of the thread.

    All tasks of a loop share a thread. If the thread were the owner, they would re-enter each
    other's locks.
    """
    loop = _get_running_loop()
    if loop is not None:
        task = _python_tasks.get(loop) or _current_task(loop)  # running_task(), without the call
        if task is not None:
            return getattr(task, "_fencedlock_owner", None) or _owner_of(task)
    return this_thread.owner


def _owner_of(task: Any) -> Caller:
    owner: Caller | None = getattr(task, "_fencedlock_owner", None) or _owners_of_tasks.get(task)
    if owner is None:
        owner = TaskOwner(task)
        try:
            task._fencedlock_owner = owner  # noqa: SLF001 - our own attribute on the task
        except AttributeError:
            _owners_of_tasks[task] = owner
    return owner


def new_client_id() -> str:
    """Return a new client id: 64 random bits in 11 characters.

    It is the prefix of the client's claim ids.
    """
    return text_of(os.urandom(8))


def new_claim_id(client_id: str, owner_id: int) -> str:
    """Return a new claim id: the id of the client, the id of the owner, and a random number.

    A grant notification must contain the claim id, so an id that cannot be guessed prevents forged
    notifications. The time is mixed in because a snapshot of a virtual machine that is resumed
    twice repeats the random numbers.
    """
    while True:
        try:
            number = _random_numbers.pop() ^ (int(unix_seconds() * 1e9) % 2**64)
        except IndexError:
            # Fetch many at once: a system call for each id would dominate this function's cost.
            _random_numbers.extend(struct.unpack("256Q", os.urandom(2048)))
        else:
            return f"{client_id}/{owner_id}/{text_of(number.to_bytes(8))}"


_random_numbers: list[int] = []
"""Unused 64-bit random numbers.

Any thread pops from the list or extends it. Both operations are atomic, so there is no mutex. A
forked child clears the list, or it would use the same numbers as its parent.
"""

in_child("owners", _random_numbers.clear)
in_child("owners", _process_address.cache_clear)
in_child("owners", this_thread.begin)


def local_pid_of(holder: str) -> int | None:
    """Return the process id in the text of a holder, if that text names this host."""
    host, _, rest = holder.partition(" ")[0].partition("/")
    pid = rest.partition("/")[0]
    is_here = host == current_owner().holder.partition("/")[0]
    return int(pid) if is_here and pid.isdecimal() else None
