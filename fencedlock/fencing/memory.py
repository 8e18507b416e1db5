"""A fence in this process's memory, for services that keep their state there, and for tests."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from fencedlock._core.owners import Owner
from fencedlock._errors import WouldDeadlockError
from fencedlock._platform.interrupts import make_mutex
from fencedlock._runtime.owners import current_owner
from fencedlock._token import FencingToken
from fencedlock.fencing._checks import accepted, checked_resource, other_lock, stale_token

__all__ = ["MonotonicFence"]


@dataclass(frozen=True, slots=True, eq=False)
class _Entry:
    """One entry into a guard. Entries are compared by identity."""

    owner: Owner


_entered: ContextVar[tuple[_Entry, ...]] = ContextVar("fencedlock_guards", default=())
"""The entries of guards by the calling work. A thread may run several requests in turns."""


class MonotonicFence:
    """A fence in memory: it knows the highest token that this process has seen of each resource.

    It is thread-safe. Its tokens are forgotten when the process ends.
    """

    def __init__(self) -> None:
        self._mutex = make_mutex()
        self._highest: dict[str, FencingToken] = {}
        self._guards: weakref.WeakValueDictionary[str, _Guard] = weakref.WeakValueDictionary()

    def check(self, token: FencingToken, resource: str | None = None) -> None:
        """Check the token and remember it; refuse it if the resource has seen a higher one.

        ``resource`` is the lock's name unless given. The first token of a resource binds it to that
        lock. The check does not cover what is done after it: use :meth:`guard` for that.

        Raises StaleTokenError if the resource has seen a higher token, ConfigurationError if the
        token is of another lock than the resource's, and TypeError if it is not a FencingToken.
        """
        name = checked_resource(token, resource)
        with self._mutex:
            highest = self._highest.get(name, token)
            if highest.lock != token.lock:
                raise other_lock(token, name, highest.lock)
            if highest > token:
                raise stale_token(token, name, int(highest))
            self._highest[name] = token

    @contextmanager
    def guard(self, token: FencingToken, resource: str | None = None) -> Iterator[None]:
        """Check the token, and keep other threads out of the resource until the body has ended.

        It keeps out those that use a guard of the same resource. In an event loop, the body must
        not await anything, because the other tasks of its thread can't wait outside. Raises the
        errors of :meth:`check`, and WouldDeadlockError in a task if another task of its thread is
        inside.
        """
        name = checked_resource(token, resource)
        with self._mutex:
            guard = self._guards.get(name)
            if guard is None:
                guard = self._guards[name] = _Guard()
        caller = current_owner()
        entered = _entered.get()
        with guard.mutex:
            inside = guard.inside
            if inside is not None and (inside.owner is not caller or inside not in entered):
                who = "other work" if inside.owner is caller else inside.owner.name()
                raise WouldDeadlockError(
                    f"{who} of this thread is inside the guard of {name!r}, and can't "
                    "leave it while this one waits: do not await inside of a guard, or take an "
                    "asyncio.Lock around it",
                    lock=token.lock,
                    token=token,
                )
            try:
                guard.inside = _Entry(caller)
                _entered.set((*entered, guard.inside))
                self.check(token, name)
                accepted(token)
                yield
            finally:
                guard.inside = inside
                _entered.set(entered)


class _Guard:
    """Keeps others out of one resource."""

    def __init__(self) -> None:
        self.mutex = make_mutex(released_in_waits=False)
        self.inside: _Entry | None = None
        """The thread or task that is inside, and a mark of this entry."""
