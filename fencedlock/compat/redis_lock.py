"""python-redis-lock with fencing tokens: ``from fencedlock.compat import redis_lock``."""

from __future__ import annotations

import math
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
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
    """``redis_lock.Lock`` with a :attr:`fencing_token`.

    The arguments, the methods, the errors and the key are those of python-redis-lock, so this lock
    and the original exclude each other. It does not exclude ``fencedlock.Lock``: see
    :class:`BridgeLock`. The name in its tokens is that of the key, ``"lock:" + name``.
    """

    token_key: str = TOKEN_KEY
    """The key that remembers the last token. Change it if an ACL limits the client to a prefix."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._fencedlock = Additions(self._name, SimpleNamespace(), NotAcquired, _bridge_for(self))

    @classmethod
    def register_scripts(cls, redis_client: Any) -> None:
        # python-redis-lock 4.0.1 does this once, for the class that is used first. If that were a
        # subclass, the original class would be left without scripts.
        OriginalLock.register_scripts(redis_client)

    @property
    def fencing_token(self) -> FencingToken:
        """The token of this acquisition, which is greater than those of all earlier holders.

        Reading it sends no request. Raises ``NotAcquired`` if the lock is not acquired through this
        object, and the error of redis-py if the request for the token had failed.
        """
        return self._fencedlock.token()

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        began_at = now_seconds()
        if not super().acquire(blocking, timeout):
            return False
        seconds = int(timeout or 0) or math.inf  # the original counts whole seconds
        deadline = Deadline(began_at + seconds - now_seconds() if blocking else 0)
        key = _key_of(self, released_by=self)  # which also stops the thread of auto_renewal
        # Only a bridge can fail here, after it has waited for a native lock.
        while not finish(self._fencedlock.complete(key, deadline, partial(_try_key, self))):
            left = deadline.left()
            timeout = None if math.isinf(left) else math.ceil(left)
            if not (left and super().acquire(True, timeout)):
                return False
        return True

    def release(self) -> None:
        self._stop_lock_renewer()  # also if a bridge fails before the original's release
        finish(self._fencedlock.release(_key_of(self, released_by=self), super().release))


class BridgeLock(Lock):
    """A :class:`Lock` that also excludes the native locks named ``"lock:" + name``.

    Deploy it before you change to native locks. Set :attr:`client` in a subclass if those have a
    namespace or other settings. Raises ConfigurationError if that is a client of etcd or of a
    quorum, or if the name is not valid for a native lock.
    """

    client: ClassVar[Client | None] = None
    """The client of the native locks. By default it is ``client_of(redis_client)``."""

    def extend(self, expire: float | None = None) -> None:
        # The renewing thread calls this too, and the release of this object would wait for it.
        twin = OriginalLock.__new__(OriginalLock)
        vars(twin).update(vars(self), _lock_renewal_thread=None)
        key = _key_of(self, released_by=twin)
        finish(self._fencedlock.extend(key, partial(super().extend, expire)))

    def locked(self) -> bool:
        return super().locked() or finish(self._fencedlock.bridge.is_held_natively())

    def reset(self) -> None:
        finish(self._fencedlock.bridge.reset(super().reset))


def _bridge_for(lock: Lock) -> Bridge | None:
    if isinstance(lock, BridgeLock):
        return Bridge(client_of_bridge(lock, lock._client), lock._name)
    refuse_client(lock)
    return None


def _key_of(lock: Lock, *, released_by: Any) -> Key:
    release = partial(_release_key, released_by)
    return Key(lock._client, lock._name, lock.id, lock.token_key, release)


def _release_key(lock: Any) -> None:
    with suppress(NotAcquired):
        OriginalLock.release(lock)


def _try_key(lock: Lock) -> bool:
    """Try once. The original logs a warning for each attempt that fails, so look first."""
    return not OriginalLock.locked(lock) and OriginalLock.acquire(lock, blocking=False)
