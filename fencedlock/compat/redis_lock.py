"""python-redis-lock with fencing tokens: ``from fencedlock.compat import redis_lock``."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar

from fencedlock._api.client import Client
from fencedlock._platform.clock import Deadline, now_seconds
from fencedlock._token import FencingToken
from fencedlock.compat._additions import Additions
from fencedlock.compat._bridge import Bridge
from fencedlock.compat._clients import client_of_bridge, refuse_client
from fencedlock.compat._keys import TOKEN_KEY, Key
from fencedlock.compat._python_redis_lock import (
    AlreadyAcquired,
    AlreadyStarted,
    InvalidTimeout,
    NotAcquired,
    NotExpirable,
    TimeoutNotUsable,
    TimeoutTooLarge,
    reset_all,
)
from fencedlock.compat._python_redis_lock import Lock as OriginalLock
from fencedlock.compat._redis_lock_internals import (
    copy_without_auto_renewal,
    key_name_of,
    require_internals,
    server_of,
    stop_auto_renewal,
)
from fencedlock.compat._steps import finish

__all__ = [
    "AlreadyAcquired",
    "AlreadyStarted",
    "BridgeLock",
    "InvalidTimeout",
    "Lock",
    "NotAcquired",
    "NotExpirable",
    "TimeoutNotUsable",
    "TimeoutTooLarge",
    "reset_all",
]


class Lock(OriginalLock):
    """A ``redis_lock.Lock`` with a :attr:`fencing_token`.

    The arguments, methods, errors and key are those of python-redis-lock, so this lock and the
    original exclude each other. It does not exclude ``fencedlock.Lock``; use :class:`BridgeLock`
    for that. The lock name in its tokens is the name of the key, ``"lock:" + name``.
    """

    token_key: str = TOKEN_KEY
    """The key that remembers the last token. Change it if an ACL limits the client to a prefix."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        require_internals(self)
        self._fencedlock = Additions(
            key_name_of(self), NotAcquired, _bridge_for(self), is_thread_local=False
        )

    @classmethod
    def register_scripts(cls, redis_client: Any) -> None:
        """Register the Lua scripts on the original class, which this class inherits them from."""
        # python-redis-lock 4.0.1 registers the scripts only once, on the first class that is used.
        # If that class were a subclass, the original class would be left without scripts.
        OriginalLock.register_scripts(redis_client)

    @property
    def fencing_token(self) -> FencingToken:
        """The token of this acquisition, which is greater than those of all earlier holders.

        Reading the token sends no request.

        Raises:
            NotAcquired: The lock was not acquired through this object.
            redis.RedisError: The lock was acquired, but the request for its token failed.
        """
        return self._fencedlock.token()

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Acquire the lock as python-redis-lock does, then request a fencing token.

        Args:
            blocking: Whether to wait if the lock is held.
            timeout: The longest time to wait, in whole seconds. By default there is no limit.

        Returns:
            True if the lock was acquired.
        """
        began_at = now_seconds()
        if not super().acquire(blocking, timeout):
            return False
        seconds = int(timeout or 0) or math.inf  # The original counts whole seconds.
        deadline = Deadline(began_at + seconds - now_seconds() if blocking else 0)
        # Releasing through this object also stops the thread of auto_renewal.
        key = _key_of(self, released_by=self)
        # Only a bridge can fail here, after it has waited for a native lock.
        while not finish(self._fencedlock.complete(key, deadline, partial(_try_key, self))):
            left = deadline.left()
            timeout = None if math.isinf(left) else math.ceil(left)
            if not (left and super().acquire(True, timeout)):
                return False
        return True

    def release(self) -> None:
        """Release the lock.

        Raises:
            NotAcquired: The lock is not held with this id, for example because it has expired.
        """
        # Stop it now, in case a bridge fails before the original's release.
        stop_auto_renewal(self)
        finish(self._fencedlock.release(_key_of(self, released_by=self), super().release))


class BridgeLock(Lock):
    """A :class:`Lock` that also excludes the native locks named ``"lock:" + name``.

    Deploy this lock everywhere before you switch to native locks. If the native locks use a
    namespace or other settings, subclass this lock and set its :attr:`client` attribute.

    Raises:
        ConfigurationError: The native client uses etcd or a quorum, or the name is not valid for a
            native lock.
    """

    client: ClassVar[Client | None] = None
    """The client of the native locks. By default it is ``client_of(redis_client)``."""

    def extend(self, expire: float | None = None) -> None:
        """Make the key and the native lock expire in ``expire`` seconds.

        The default and the errors are those of python-redis-lock.
        """
        # The renewal thread calls this method too. Releasing through this object would make that
        # thread wait for itself, so a copy releases the key if necessary.
        key = _key_of(self, released_by=copy_without_auto_renewal(self))
        finish(self._fencedlock.extend(key, partial(super().extend, expire)))

    def locked(self) -> bool:
        """Return True if anyone holds the key, or if a native lock holds the same name."""
        return super().locked() or finish(self._fencedlock.bridge.is_held_natively())

    def reset(self) -> None:
        """Delete the key and end the native hold, regardless of who holds them."""
        finish(self._fencedlock.bridge.reset(super().reset))


def _bridge_for(lock: Lock) -> Bridge | None:
    if isinstance(lock, BridgeLock):
        return Bridge(client_of_bridge(lock, server_of(lock)), key_name_of(lock))
    refuse_client(lock)
    return None


def _key_of(lock: Lock, *, released_by: OriginalLock) -> Key:
    release = partial(_release_key, released_by)
    return Key(server_of(lock), key_name_of(lock), lock.id, lock.token_key, release)


def _release_key(lock: OriginalLock) -> None:
    with suppress(NotAcquired):
        OriginalLock.release(lock)


def _try_key(lock: Lock) -> bool:
    """Try once to set the key. Check it first, because the original logs every failed attempt."""
    return not OriginalLock.locked(lock) and OriginalLock.acquire(lock, blocking=False)
