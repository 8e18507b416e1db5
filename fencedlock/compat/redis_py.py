"""redis-py's lock: ``r.lock("x", timeout=10, lock_class=Lock)``, or ``AsyncLock`` for asyncio."""

from __future__ import annotations

import asyncio
import uuid
import weakref
from contextlib import suppress
from typing import Any, ClassVar, cast

import redis.asyncio.lock
import redis.lock
from redis.exceptions import LockNotOwnedError

from fencedlock import locks
from fencedlock.asyncio import Lock as TaskLock
from fencedlock.client import Client
from fencedlock.clock import Deadline
from fencedlock.compat import client_of, handle, holder_of, outlast, release_for, translated
from fencedlock.core.checks import MIN_TTL_SECONDS
from fencedlock.token import FencingToken


class _Base:
    client: ClassVar[Client | None] = None
    """The client to use, if not one for the server that ``lock()`` was called on."""
    renews: ClassVar[bool] = True
    """If false, a hold ends after its ``timeout``, as in redis-py."""
    bridges: ClassVar[bool] = False
    """If true, redis-py's key is taken too, so that programs with its own lock are excluded."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        old: Any = self
        self._client = self.client or client_of(old.redis)
        self._name = self._encoded(old.name).decode(errors="backslashreplace")
        self._held: weakref.WeakValueDictionary[bytes, Any] = weakref.WeakValueDictionary()

    @property
    def fencing_token(self) -> FencingToken:
        """The token of the hold. Raises LockNotOwnedError if there is none."""
        with translated(self._not_owned):
            token: FencingToken = self._ours().token
        return token

    def _ours(self: Any) -> Any:
        if self.local.token not in self._held:
            raise self._not_owned(f"lock {self._name!r} was not acquired through this object")
        return self._held[self.local.token]

    def _plan(
        self: Any, cls: type, blocking: bool | None, seconds: float | None, token: Any
    ) -> tuple[Any, bytes, Deadline, float]:
        """Return a handle, the holder's text, and when and after how long to give up."""
        token = self._encoded(uuid.uuid4().hex if token is None else token)
        seconds = self.blocking_timeout if seconds is None else seconds
        if not (self.blocking if blocking is None else blocking):
            seconds = 0
        deadline = Deadline(float("inf") if seconds is None else seconds)
        lock = handle(cls, self._client, self._name, token, self.timeout, self.renews)
        return lock, token, deadline, -1 if deadline.at == float("inf") else deadline.left()

    def _encoded(self: Any, token: Any) -> bytes:
        return bytes(self.redis.get_encoder().encode(token))

    def _note(self: Any, lock: Any, token: bytes) -> bool:
        outlast(lock, self.timeout)
        self._held[token], self.local.token = lock, token
        # With a timeout, the hold is renewed only until the thread that has the token ends.
        (self.local if self.timeout else self).fencedlock = lock
        return True

    def _has(self, token: bytes) -> bool:
        """Return False unless this process has acquired with this token."""
        lock = self._held.get(token)
        return lock is not None and (lock.owned() or self._client.closed)

    def _not_owned(self: Any, words: str) -> Exception:
        error: Any = LockNotOwnedError(words)  # type: ignore[no-untyped-call,unused-ignore]
        error.lock_name = self.name
        return cast("Exception", error)

    def _renew(self, seconds: float, replaces: bool) -> Any:
        lock = self._ours()
        seconds += 0 if replaces else lock.remaining()
        if seconds > 0:
            outlast(lock, seconds)
        return lock.renew(max(seconds, MIN_TTL_SECONDS) if seconds > 0 else None)

    def _release(self, token: bytes) -> Any:
        lock = self._held.pop(token)
        outlast(lock, None)
        return lock.release()

    def _release_for(self, token: bytes) -> None:
        """Release for another process. Beside a bridge, that may have had only the old key."""
        with suppress(*[LockNotOwnedError] * self.bridges), translated(self._not_owned):
            release_for(self._client, self._name, token)


class Lock(_Base, redis.lock.Lock):
    """Has the methods and errors of redis-py's lock, and a ``fencing_token``.

    ``timeout`` is the length of a lease, which is renewed while the holder lives. Waiters are
    served in order, without polling. The attributes are for subclasses.
    """

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: Any = None,
    ) -> bool:
        lock, token, deadline, seconds = self._plan(locks.Lock, blocking, blocking_timeout, token)
        with translated(self._not_owned):
            if not lock.acquire(timeout=seconds):
                return False
            try:
                has_old = not self.bridges or super().acquire(sleep, True, deadline.left(), token)
                return has_old and self._note(lock, token)
            finally:
                if self._held.get(token) is not lock:
                    lock.release()

    def locked(self) -> bool:
        with translated(self._not_owned):
            return self._client.inspect(self._name).locked or (self.bridges and super().locked())

    def owned(self) -> bool:
        with translated(self._not_owned):
            token = self.local.token
            is_ours = token is not None and holder_of(
                self._client.inspect(self._name)
            ) == self._encoded(token)
        return is_ours and (not self.bridges or super().owned())

    def do_release(self, expected_token: Any) -> None:
        token = self._encoded(expected_token)
        try:
            if self.bridges:
                super().do_release(expected_token)
        finally:
            if self._has(token):
                with translated(self._not_owned):
                    self._release(token)
            else:
                self._release_for(token)

    def do_extend(self, additional_time: float, replace_ttl: bool) -> Any:
        with translated(self._not_owned):
            self._renew(additional_time, replace_ttl)
        return not self.bridges or super().do_extend(additional_time, replace_ttl)

    def do_reacquire(self) -> Any:
        with translated(self._not_owned):
            self._renew(self.timeout or 0, True)
        return not self.bridges or super().do_reacquire()


class AsyncLock(_Base, redis.asyncio.lock.Lock):
    """The same for ``redis.asyncio``."""

    async def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: Any = None,
        **more: Any,
    ) -> bool:
        lock, token, deadline, seconds = self._plan(TaskLock, blocking, blocking_timeout, token)
        with translated(self._not_owned):
            if not await lock.acquire(timeout=seconds):
                return False
            try:
                has_old = not self.bridges or await super().acquire(
                    True, deadline.left(), token, **more
                )
                return has_old and self._note(lock, token)
            finally:
                if self._held.get(token) is not lock:
                    await lock.release()

    async def _holder(self) -> bytes | None:
        with translated(self._not_owned):
            return holder_of(await TaskLock(self._name, client=self._client).info())

    async def locked(self) -> bool:
        return await self._holder() is not None or (self.bridges and await super().locked())

    async def owned(self) -> bool:
        token = self.local.token
        is_ours = token is not None and await self._holder() == self._encoded(token)
        return is_ours and (not self.bridges or await super().owned())

    async def do_release(self, expected_token: Any) -> None:
        token = self._encoded(expected_token)
        try:
            if self.bridges:
                await super().do_release(token)
        finally:
            if self._has(token):
                with translated(self._not_owned):
                    await self._release(token)
            else:
                await asyncio.to_thread(self._release_for, token)

    async def do_extend(self, additional_time: float, replace_ttl: bool) -> Any:
        with translated(self._not_owned):
            await self._renew(additional_time, replace_ttl)
        return not self.bridges or await super().do_extend(additional_time, replace_ttl)

    async def do_reacquire(self) -> Any:
        with translated(self._not_owned):
            await self._renew(self.timeout or 0, True)
        return not self.bridges or await super().do_reacquire()


class BridgeLock(Lock):
    """A :class:`Lock` for a rolling deploy: it excludes both that and redis-py's own lock."""

    bridges = True


class AsyncBridgeLock(AsyncLock):
    """The same for ``redis.asyncio``."""

    bridges = True
