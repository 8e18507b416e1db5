"""Holds a native lock for exactly as long as the key of another library's lock is held.

During a migration, old code locks a Redis key with redis-py or python-redis-lock, and new code
takes a native fencedlock lock of the same name. They do not exclude each other. A *bridge* holds
both, so it excludes old and new code alike.

A bridge has two halves, the key and the native lock, and the key is authoritative. The native half
is a detached hold with the same expiry as the key. It belongs to no process, so anyone who can
extend or release the key can do the same to the native half. The holder of the key may also end a
native half that an earlier bridge left behind. A bridge that has to wait first gives up the half
that it has.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import partial
from typing import Any, ClassVar, TypeAlias, TypeVar

import redis

from fencedlock._api import locks
from fencedlock._api.base_client import state_of
from fencedlock._api.client import Client
from fencedlock._api.handle import handle_of
from fencedlock._core.checks import MAX_TTL_SECONDS, MIN_TTL_SECONDS
from fencedlock._core.claims import ExpiringLock
from fencedlock._core.info import LockInfo
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._platform.process import reset_if_forked
from fencedlock.asyncio import Lock as TaskLock
from fencedlock.asyncio._session import session_of
from fencedlock.compat._grants import Grant
from fencedlock.compat._keys import Key, bytes_of, is_redis_error, text_of
from fencedlock.compat._steps import result_of
from fencedlock.errors import (
    BackendError,
    BackendUnavailableError,
    ConfigurationError,
    LockLostError,
)

_T = TypeVar("_T")
_NativeLock: TypeAlias = locks.Lock | TaskLock

_LABEL = " bridge="
"""The marker in the holder description of a native half. A digest of the key's value follows it."""

LEASE_SECONDS = 3.0
"""The lease of the native half before it is detached, and so the delay if the process dies then."""

SLACK_SECONDS = 0.1
"""The time by which the native half may outlast the key before its lease is shortened."""

GRACE_SECONDS = 0.1
"""How long a bridge tries to get the key once it has reached the front of the native queue.

Other bridges hold the key briefly before they find that the native lock is busy.
"""

POLL_SECONDS = 0.002


class Standing(Enum):
    """The state of a bridge's two halves. Unless the state is HELD, neither half remains."""

    HELD = auto()
    KEY_GONE = auto()
    NATIVE_HALF_LOST = auto()


class Bridge:
    """Manages the native half of one lock, for threads.

    The fields never change after construction, because the state of both halves is on the servers.
    """

    _lock_class: ClassVar[type[_NativeLock]] = locks.Lock

    def __init__(self, client: Client, name: object) -> None:
        self._client = client
        self._name = text_of(name)
        self._bound()  # Raise any ConfigurationError now, before the key is acquired.

    async def complete(
        self, key: Key, deadline: Deadline, try_key: Callable[[], Any]
    ) -> Grant | None:
        """Add the native half to a key that was just acquired.

        If a native lock holds the name, release the key, wait in the native queue, and then call
        ``try_key``. If that fails or the deadline passes, return None with neither half held.
        """
        lock = self._lock_class(self._name, client=self._client, ttl=LEASE_SECONDS)
        handle_of(lock).label(_note_of(key).lstrip())
        # Releasing a key that we no longer have could end the hold of another caller that uses the
        # same value.
        has_key = True
        try:
            with _as_redis_errors():
                while has_key:
                    if lock.owned() or await self._try_native(lock, key):
                        with suppress(LockLostError):
                            return await self._detach(lock, key)
                        continue
                    await result_of(key.release())
                    has_key = False
                    if await _wait_for(lock, deadline):
                        has_key = await self._retake(try_key)
                return None
        except BaseException:
            if has_key:
                await key.give_up()
            raise
        finally:
            if lock.owned():
                with suppress(LockLostError):
                    await result_of(lock.release())

    async def _try_native(self, lock: _NativeLock, key: Key) -> bool:
        """Acquire the native lock unless somebody else holds it or waits for it."""
        while not await result_of(lock.acquire(blocking=False)):
            info = await self._inspect()
            # The key is checked after the inspection, which proves that the native half does not
            # belong to a later holder of the key.
            if _is_half(info) and await key.seconds_left() is not None:
                await self._call(self._bound().force_release, info.token)
            elif info.locked or info.waiters:
                return False
        return True

    async def _retake(self, try_key: Callable[[], Any]) -> bool:
        deadline = Deadline(GRACE_SECONDS)
        while not await result_of(try_key()):
            if not deadline.left():
                return False
            await self._sleep(POLL_SECONDS)
        return True

    async def _detach(self, lock: _NativeLock, key: Key) -> Grant:
        """Issue a token, and detach the native hold with the key's expiry. Raises LockLostError.

        Both halves are held when the token is issued, so the token is greater than all earlier
        tokens of either half.
        """
        token = await key.issue_token(at_least=int(lock.token))
        left = None if token is None else await key.seconds_left()
        if token is None or left is None:
            # The key has expired, as if the original's response had arrived late.
            return Grant(key.holder, None)
        handle_of(lock).usable_hold().raise_token(int(token))
        await result_of(lock.detach(ttl=_lease_for(left)))
        return Grant(key.holder, token)

    async def follow(self, key: Key, *, is_acquirer: bool) -> Standing:
        """Give the native half the expiry of the key, and return the state of both halves.

        If one half is gone, the other half is ended. ``is_acquirer`` is true if this lock object
        acquired both halves. Otherwise the key may come from a program without a bridge.
        """
        with _as_redis_errors():
            info = await self._inspect()
            left = await key.seconds_left()
            if left is None:
                if _is_half_of(info, key):
                    await self._end(info, is_abandoned=True)
                return Standing.KEY_GONE
            if _is_half_of(info, key):
                is_held = await self._set_expiry(info, key, left)
            else:
                is_held = not _is_lost(info, key, is_acquirer=is_acquirer)
        if is_held:
            return Standing.HELD
        await result_of(key.release())
        return Standing.NATIVE_HALF_LOST

    async def _set_expiry(self, info: LockInfo, key: Key, left: float) -> bool:
        """Make the native half expire with the key. Return False if either half has ended."""
        lease = _lease_for(left)
        if lease <= info.remaining <= lease + SLACK_SECONDS:
            return True
        while await self._call(self._bound().expire_detached, info.token, lease):
            # Another thread may have extended both halves before that request arrived.
            left_now = await key.seconds_left()
            if left_now is None:
                await self._end(info, is_abandoned=True)
                break
            if _lease_for(left_now) <= lease:
                return True
            lease = _lease_for(left_now)
        return False

    async def release(self, key: Key, release_key: Callable[[], Any], *, is_acquirer: bool) -> bool:
        """Call ``release_key``, then end the native half if the key is gone.

        Return False if the native half had already been lost. If the key is still held after an
        error, both halves remain, and the release can be retried.
        """
        try:
            info = await self._inspect()
        except BackendError:
            await self._release_unseen(key, release_key)
            return True
        if not _is_half_of(info, key):
            await result_of(release_key())
            return not _is_lost(info, key, is_acquirer=is_acquirer)
        try:
            await result_of(release_key())
        except BaseException:
            if await _is_gone(key):
                await self._end(info, is_abandoned=True)
            raise
        await self._end(info, is_abandoned=False)
        return True

    async def _release_unseen(self, key: Key, release_key: Callable[[], Any]) -> None:
        """Release the key now and the native half in the background, as the native client fails."""
        left = await key.seconds_left()
        # A later hold with the same value gets a greater token than this one.
        newest = await key.issue_token()
        await result_of(release_key())
        bound = self._bound()

        def end(timeout_seconds: float) -> None:
            info = bound.inspect(timeout_seconds)
            if newest and info.token and _is_half_of(info, key) and info.token <= int(newest):
                bound.expire_detached(info.token, 0.0, timeout_seconds)

        self._end_later(end, _lease_for(left or 0.0))

    async def is_held_natively(self) -> bool:
        """Return True if a native lock holds the name."""
        with _as_redis_errors():
            return _is_native(await self._inspect())

    async def reset(self, delete_key: Callable[[], Any]) -> None:
        """Call ``delete_key``, and end the native hold that existed before, whoever holds it."""
        with _as_redis_errors():
            info = await self._inspect()
        await result_of(delete_key())
        if info.locked:
            await self._end(info, is_abandoned=True)

    async def _end(self, info: LockInfo, *, is_abandoned: bool) -> None:
        """End a native half whose key is gone. If that fails, retry in the background."""
        assert info.token is not None
        bound = self._bound()
        end: Callable[[float], object] = partial(bound.expire_detached, info.token, 0.0)
        if is_abandoned:
            end = partial(bound.force_release, info.token)
        try:
            await self._call(end)
        except BaseException as error:
            self._end_later(end, info.remaining)
            if not isinstance(error, BackendError):
                raise

    def _end_later(self, end: Callable[[float], object], seconds_left: float) -> None:
        expires_at = now_seconds() + seconds_left
        what = f"the release of lock {self._name!r}"
        state_of(self._client).scheduler.clean_up(what, end, lambda: expires_at, self._bound())

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - no event loop runs this class

    async def _inspect(self) -> LockInfo:
        return await self._call(self._bound().inspect)

    async def _call(self, operation: Callable[..., _T], *arguments: object) -> _T:
        """Call an operation of the bound lock, whose last argument is the timeout."""
        return operation(*arguments, state_of(self._client).backend.request_timeout_seconds)

    def _bound(self) -> ExpiringLock:
        reset_if_forked()
        state_of(self._client).raise_if_closed()
        bound = state_of(self._client).backend.bind_lock(self._name)
        if not isinstance(bound, ExpiringLock):
            raise ConfigurationError(
                f"bridge lock {self._name!r} can't use etcd or a quorum: in your lock class, set "
                "client = fencedlock.connect(URL) with the URL of a single Redis server, Sentinel "
                "or Redis Cluster"
            )
        return bound


class AsyncBridge(Bridge):
    """Manages the native half of one lock, for asyncio tasks."""

    _lock_class: ClassVar[type[_NativeLock]] = TaskLock

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _call(self, operation: Callable[..., _T], *arguments: object) -> _T:
        table = state_of(self._client)
        seconds = table.backend.request_timeout_seconds
        result: _T = await session_of(table).in_thread(
            self._bound(), partial(operation, *arguments, seconds)
        )
        return result


async def _wait_for(lock: _NativeLock, deadline: Deadline) -> bool:
    seconds = deadline.left()
    timeout = -1 if seconds > threading.TIMEOUT_MAX else seconds
    return seconds > 0 and await result_of(lock.acquire(timeout=timeout))


async def _is_gone(key: Key) -> bool:
    """Return True if the server confirms that the holder no longer has the key."""
    try:
        return await key.seconds_left() is None
    except Exception as error:
        if not is_redis_error(error):
            raise
        return False


def _lease_for(seconds_left: float) -> float:
    """Return the native lease for a key. Redis keeps a key through its last millisecond."""
    seconds = MAX_TTL_SECONDS if math.isinf(seconds_left) else seconds_left + 0.001
    return min(max(seconds, MIN_TTL_SECONDS), MAX_TTL_SECONDS)


def _note_of(key: Key) -> str:
    """Return a digest of the key's value. The value itself would let anyone release the key."""
    return _LABEL + hashlib.sha256(bytes_of(key.holder)).hexdigest()[:16]


def _is_half(info: LockInfo) -> bool:
    """Return True if the lock is the complete native half of any bridge."""
    return info.detached and _LABEL in (info.holder or "")


def _has_note_of(info: LockInfo, key: Key) -> bool:
    return (info.holder or "").endswith(_note_of(key))


def _is_half_of(info: LockInfo, key: Key) -> bool:
    return info.detached and _has_note_of(info, key)


def _is_native(info: LockInfo) -> bool:
    return info.locked and _LABEL not in (info.holder or "")


def _is_lost(info: LockInfo, key: Key, *, is_acquirer: bool) -> bool:
    """Return True if a holder without a native half must not continue with only the key."""
    is_being_acquired = _has_note_of(info, key)
    return _is_native(info) or (is_acquirer and not is_being_acquired)


@contextmanager
def _as_redis_errors() -> Iterator[None]:
    """Translate the errors of native locks into the redis-py errors that the program expects."""
    try:
        yield
    except BackendUnavailableError as error:
        raise redis.ConnectionError(str(error)) from error
    except BackendError as error:
        raise redis.ResponseError(str(error)) from error
