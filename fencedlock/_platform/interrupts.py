"""Mutexes and events that survive exceptions from signal handlers, and ways to detect those.

Python runs signal handlers in the main thread, in the middle of whatever code is running there.
``threading.Event`` and ``threading.Condition`` are written in Python. If an exception interrupts
them at a bad moment, they keep their mutex, and every other thread that uses them blocks forever.

The time limits of job queues (Celery, RQ, ``signal.alarm``) raise an ordinary ``Exception``,
sometimes a ``TimeoutError``, from a signal handler. That can happen during a socket call, where it
looks like an I/O error. An exception from a handler belongs to the application, so the library must
recognize it and let it propagate unchanged.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import weakref
from collections.abc import Callable
from operator import attrgetter, call, methodcaller
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Protocol, TypeVar

from fencedlock._platform.waits import acquire_within

_T = TypeVar("_T")


def raised_by_handler(error: BaseException) -> BaseException | None:
    """Return the signal handler's exception that caused this error, or None if there is none.

    The result is either the error itself or an exception that another library has wrapped in it.
    """
    if _passed_a_handler(error.__traceback__):
        return error
    # An exception that was already being handled when our call began is also a context of the
    # error. It can be recognized because it was caught outside all frames that the error has passed
    # through.
    frames = _frames(error.__traceback__)
    seen = {id(error)}
    found = error.__cause__ or error.__context__
    while found is not None and id(found) not in seen and found.__traceback__ is not None:
        seen.add(id(found))
        if found.__traceback__.tb_frame not in frames:
            return None
        if _passed_a_handler(found.__traceback__):
            return found
        frames += _frames(found.__traceback__)  # The exception may have been wrapped twice.
        found = found.__cause__ or found.__context__
    return None


def raise_if_handlers(error: BaseException) -> None:
    """Re-raise the signal handler's exception that caused this error, if there is one.

    Code that handles an error from a socket or from starting a thread must call this first.
    """
    raised = raised_by_handler(error)
    if raised is not None:
        try:
            raise raised
        finally:
            # Break the reference cycle between the exception and this frame.
            del raised, error


def innermost_module(error: BaseException) -> str:
    """Return the name of the module that raised the exception, or "" if it is not known."""
    trace = error.__traceback__
    if trace is None:
        return ""
    while trace.tb_next is not None:
        trace = trace.tb_next
    return str(trace.tb_frame.f_globals.get("__name__", ""))


# This is not a generator, because Python discards an exception that a signal handler raises while
# an unfinished generator is being finalized.
def _frames(trace: TracebackType | None) -> list[FrameType]:
    frames = []
    while trace is not None:
        frames.append(trace.tb_frame)
        trace = trace.tb_next
    return frames


def _passed_a_handler(trace: TracebackType | None) -> bool:
    """Return True if the traceback contains the frame of a signal handler.

    Python passes the interrupted frame to the handler, so that frame is among the handler's local
    variables. It is the last Python frame before the handler, but frames of compiled code may lie
    between the two, so all earlier frames are compared.
    """
    before: set[int] = set()
    for frame in _frames(trace):
        # Skip the first frame, which is handling the error. Before Python 3.13, reading its local
        # variables would store a copy of them, which would keep the error and all its frames alive.
        for value in frame.f_locals.values() if before else ():
            items = value if isinstance(value, tuple) else (value,)
            if not before.isdisjoint([id(item) for item in items]):
                return True
        before.add(id(frame))
    return False


class Mutex(Protocol):
    """A reentrant mutex, as :func:`make_mutex` returns it.

    See also :func:`is_owned` and :func:`reinit_after_fork`.
    """

    def acquire(self, blocking: bool = ..., timeout: float = ...) -> bool:
        """Acquire the mutex like ``threading.RLock.acquire``."""

    def release(self) -> None:
        """Release the mutex once."""

    def __enter__(self) -> bool: ...

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
        /,
    ) -> None: ...


is_owned: Callable[[Mutex], bool] = methodcaller("_is_owned")
"""Return True if the calling thread holds the mutex.

This is the adapter for CPython's private ``RLock._is_owned``. It is not a Python function, because
``finally`` blocks call it, and a signal handler can raise at the start of any Python function.
"""

reinit_after_fork: Callable[[Mutex], None] = methodcaller("_at_fork_reinit")
"""Unlock a mutex in a forked child, which lacks the thread that may have held it.

This is the adapter for CPython's private ``RLock._at_fork_reinit``.
"""


def _check_private_methods(mutex: Mutex) -> None:
    """Raise ImportError if the mutex lacks a private method for which there is no fallback."""
    needed = ["_is_owned", "_at_fork_reinit"] if hasattr(os, "fork") else ["_is_owned"]
    for name in needed:
        if not hasattr(mutex, name):
            raise ImportError(
                f"fencedlock needs threading.RLock.{name}, which Python "
                f"{sys.version.split()[0]} does not have: upgrade fencedlock"
            )


_check_private_methods(threading.RLock())


class InterruptibleMutex:
    """A reentrant mutex that an interrupted ``with`` statement never leaves locked.

    This class works around CPython issue 148874, because of which a ``threading.RLock`` can stay
    locked forever on Python 3.14.

    Python does not run handlers after reading an attribute, or after returning from a Python
    function. ``__enter__`` therefore acquires the lock by reading a property, and needs no cleanup
    that a second exception could interrupt. This does not hold under a debugger's trace function,
    or if gevent has replaced the lock with one that is written in Python.
    """

    __slots__ = ("__weakref__", "_lock", "acquire", "release")

    _acquire_on_read = property(methodcaller("acquire"))

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self.acquire: Callable[..., bool] = self._lock.acquire
        self.release: Callable[[], None] = self._lock.release

    def __enter__(self) -> bool:
        is_acquired: bool = self._acquire_on_read
        return is_acquired

    if TYPE_CHECKING:

        def __exit__(self, *error: object) -> None: ...

    else:
        # These are the methods of the C lock, because a signal handler can raise at the start of
        # a Python function. The adapters above call the last two.
        __exit__ = property(attrgetter("_lock.__exit__"))
        _is_owned = property(attrgetter("_lock._is_owned"))
        _at_fork_reinit = property(attrgetter("_lock._at_fork_reinit"))


_mutexes: weakref.WeakValueDictionary[int, Mutex] = weakref.WeakValueDictionary()
"""The mutexes that :func:`wait_without_mutexes` releases, by their ids.

Any thread adds to it through :func:`make_mutex`, without a mutex. Readers iterate over a copy.
"""


def make_mutex(*, released_in_waits: bool = True) -> Mutex:
    """Return a reentrant mutex that an interrupted ``with`` statement does not leave locked.

    Before Python 3.14 this is a ``threading.RLock``. The mutex is reentrant, because a destructor
    or a signal handler may run in the middle of any code that holds it.

    Args:
        released_in_waits: Whether :func:`wait_without_mutexes` releases the mutex. Pass False if
            the holder may itself wait for a lock, or may call user code that does, and needs the
            mutex throughout. A holder that only waits for a server or a file does not count.
    """
    mutex = InterruptibleMutex() if sys.version_info >= (3, 14) else threading.RLock()
    if released_in_waits:
        _mutexes[id(mutex)] = mutex
    return mutex


def wait_without_mutexes(wait: Callable[[], _T]) -> _T:
    """Call a function that waits for other threads, with the caller's mutexes released.

    A thread waits while holding mutexes only in a signal handler or a destructor, where the mutexes
    belong to the interrupted code. The threads that it waits for may need those mutexes, and so may
    the threads that renew leases. ``threading.Condition.wait`` releases its mutex in the same way.
    """
    # The search runs in C, because a program may have thousands of mutexes.
    mutexes = filter(None, map(call, _mutexes.valuerefs()))
    held: list[Mutex] = []
    for mutex in list(filter(is_owned, mutexes)):
        while is_owned(mutex):
            held.append(mutex)
            mutex.release()
    try:
        return wait()
    finally:
        # Other threads may acquire the mutexes in a different order. To avoid a deadlock, release
        # them all if one is not available, and try again.
        while held:
            held[0].acquire()
            taken = 1
            while taken < len(held) and held[taken].acquire(False):
                taken += 1
            if taken == len(held):
                break
            for mutex in held[:taken]:
                mutex.release()
            held.append(held.pop(0))


class Sleeper(Protocol):
    """Something that waits for an :class:`Event`, such as a lock on which a thread is blocked."""

    def release(self) -> None:
        """Wake the waiter."""


class Event(threading.Event):
    """A ``threading.Event`` without a mutex, so an interrupted ``wait()`` cannot block ``set()``.

    Any thread may call any method. Each change is one assignment or one operation on a set.
    """

    def __init__(self) -> None:
        self._flag = False
        self._sleepers: set[Sleeper] = set()

    def __repr__(self) -> str:
        return (
            f"<{type(self).__module__}.{type(self).__qualname__} at {id(self):#x}: "
            f"{'set' if self._flag else 'unset'}>"
        )

    def is_set(self) -> bool:
        return self._flag

    def set(self) -> None:
        self._flag = True
        for sleeper in self._sleepers.copy():
            try:
                sleeper.release()
            except RuntimeError as error:
                raise_if_handlers(error)  # Otherwise the sleeper had already been woken.

    def clear(self) -> None:
        self._flag = False

    def add_sleeper(self, sleeper: Sleeper) -> None:
        """Call ``sleeper.release()`` when the event is set, or immediately if it already is."""
        self._sleepers.add(sleeper)
        if self._flag:
            sleeper.release()

    def remove_sleeper(self, sleeper: Sleeper) -> None:
        """Remove a sleeper that was passed to :meth:`add_sleeper`."""
        self._sleepers.discard(sleeper)

    def wait(self, timeout: float | None = None) -> bool:
        if self._flag:
            return True
        sleeper = threading.Lock()
        sleeper.acquire()
        try:
            self._sleepers.add(sleeper)
            if self._flag:
                return True
            # A waiter that was woken returns True even if the event has been cleared since, as with
            # threading.Event.
            return acquire_within(sleeper, math.inf if timeout is None else timeout) or self._flag
        finally:
            self._sleepers.discard(sleeper)

    def _at_fork_reinit(self) -> None:
        """Override the method of ``threading.Event``, which would use the missing mutex."""
        self._sleepers = set()
