"""python-redis-lock's interface: ``from fencedlock.compat import redis_lock``."""
# ruff: noqa: N818, A002 - the names are theirs

from __future__ import annotations

import base64
import secrets
import time
from contextlib import suppress
from typing import Any, ClassVar, Self

import redis

from fencedlock import locks
from fencedlock.client import Client
from fencedlock.clock import Deadline
from fencedlock.compat import client_of, handle, holder_of, outlast, release_for, translated
from fencedlock.token import FencingToken

PREFIX = "lock:"
"""How the names of these locks begin here, so that :func:`reset_all` leaves others alone."""


class AlreadyAcquired(RuntimeError):
    """This id holds the lock already."""


class NotAcquired(RuntimeError):
    """This id does not hold the lock."""


class TimeoutNotUsable(RuntimeError):
    """A call that does not block has a timeout."""


class InvalidTimeout(RuntimeError):
    """A timeout is negative."""


class TimeoutTooLarge(RuntimeError):
    """A timeout is longer than the ``expire`` of a lock that is not renewed."""


class NotExpirable(RuntimeError):
    """A lock without ``expire`` was to be extended."""


class Lock:
    """Has the arguments and methods of ``redis_lock.Lock``, and a ``fencing_token``.

    Without ``expire``, the lock is held while this object and its process live. Any process with
    the ``id`` can release it, but only this object can extend it.
    """

    client: ClassVar[Client | None] = None
    """For subclasses: the client to use, if not one for the server of ``redis_client``."""

    def __init__(
        self,
        redis_client: Any,
        name: str,
        expire: float | None = None,
        id: str | bytes | None = None,
        auto_renewal: bool = False,
        strict: bool = True,
        signal_expire: int = 1000,
        blocking: bool = True,
    ) -> None:
        if strict and not isinstance(redis_client, redis.Redis):
            raise ValueError("pass a redis.Redis, or strict=False")
        if auto_renewal and expire is None:
            raise ValueError("auto_renewal needs an expire")
        if isinstance(id, bytes):
            id = (id if id.isascii() else base64.b64encode(id)).decode()  # noqa: A001
        if not isinstance(id, str | None):
            raise TypeError(f"an id is str or bytes, not {type(id).__name__}")
        self.id: str = secrets.token_urlsafe(18) if id is None else id
        self.blocking: bool = blocking
        self._arguments = redis_client, name, expire, self.id, auto_renewal, strict, signal_expire
        self._name, self._expire, self._renews = PREFIX + name, _seconds(expire), auto_renewal
        self._client, self._is_named = self.client or client_of(redis_client), id is not None
        self._lock = handle(
            locks.Lock, self._client, self._name, self.id.encode(), self._expire, auto_renewal
        )

    @property
    def fencing_token(self) -> FencingToken:
        """The token of the hold. Raises NotAcquired if there is none."""
        with translated(NotAcquired):
            token: FencingToken = self._lock.token
        return token

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Return True if the lock was free within ``timeout`` seconds. 0 means for ever."""
        if (self._is_named or self._lock.owned()) and self.get_owner_id() == self.id:
            raise AlreadyAcquired(f"this id holds {self._name!r} already")
        if timeout is not None and not blocking:
            raise TimeoutNotUsable("leave out timeout= with blocking=False")
        seconds = float(timeout or 0)
        if seconds < 0:
            raise InvalidTimeout(f"a timeout can't be {timeout}")
        if not self._renews and 0 < self._expire < seconds:
            raise TimeoutTooLarge(f"a timeout can't be longer than expire={self._expire:g}")
        with translated(NotAcquired):
            if not self._lock.acquire(blocking, seconds or -1):
                return False
        outlast(self._lock, self._expire)
        return True

    def extend(self, expire: float | None = None) -> None:
        """Let the hold last for so many seconds from now on."""
        seconds = _seconds(expire) or self._expire
        if not seconds:
            raise TypeError("pass expire=, here or to the lock")
        with translated(NotAcquired):
            self._lock.ensure_held()
            if not self._expire:
                raise NotExpirable(f"{self._name!r} was made without expire=")
            self._lock.renew(seconds)
        outlast(self._lock, seconds)

    def release(self) -> None:
        """Release the hold with this id. Raises NotAcquired if there is none."""
        with translated(NotAcquired):
            if self._lock.owned():
                outlast(self._lock, None)
                self._lock.release()
            else:
                release_for(self._client, self._name, self.id.encode())

    def reset(self) -> None:
        """Take the lock from whoever holds it."""
        with translated(NotAcquired):
            self._client.force_release(self._name)
        if self._lock.owned():  # else it would believe in its hold until the next beat
            with suppress(NotAcquired):
                Lock.release(self)

    def get_owner_id(self) -> str | None:
        """Return the id of whoever holds the lock."""
        with translated(NotAcquired):
            holder = holder_of(self._client.inspect(self._name))
        return None if holder is None else holder.decode(errors="replace")

    def locked(self) -> bool:
        """Return True if anybody holds the lock."""
        return self.get_owner_id() is not None

    def __enter__(self) -> Self:
        if not self.acquire(self.blocking):
            raise NotAcquired(f"{self._name!r} is held by somebody else")
        return self

    def __exit__(self, *_error: object) -> None:
        self.release()


class BridgeLock(Lock):
    """A :class:`Lock` for a rolling deploy. It needs python-redis-lock, whose lock it takes too."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        import redis_lock

        super().__init__(*args, **kwargs)
        self._old, self._old_error = redis_lock.Lock(*self._arguments), redis_lock.NotAcquired

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        # Whoever waits for the old lock holds nothing whose time could run out meanwhile.
        deadline = Deadline(float(timeout or "inf") if blocking else 0)
        while super().acquire(blocking, timeout):
            has_both = False
            try:
                has_both = self._old.acquire(False)
            finally:
                if not has_both:
                    super().release()
            if has_both or not deadline.left():
                return bool(has_both)
            time.sleep(0.1)
            timeout = timeout and max(0.001, deadline.left())
        return False

    def extend(self, expire: float | None = None) -> None:
        super().extend(expire)
        self._by_old(self._old.extend, expire)

    def release(self) -> None:
        try:
            self._by_old(self._old.release)
        finally:
            with suppress(*[NotAcquired] * (not self._lock.owned())):  # old code has acquired it
                super().release()

    def reset(self) -> None:
        self._old.reset()
        super().reset()

    def get_owner_id(self) -> str | None:
        return self._old.get_owner_id() or super().get_owner_id()

    def _by_old(self, method: Any, *arguments: object) -> None:
        try:
            method(*arguments)
        except self._old_error as error:
            raise NotAcquired(str(error)) from error


def reset_all(redis_client: Any) -> None:
    """Take all locks of this module from their holders. The old keys of a BridgeLock stay."""
    client = client_of(redis_client)
    with translated(NotAcquired):
        for info in client.locks(PREFIX):
            client.force_release(info.name)


def _seconds(expire: Any) -> float:
    if float(expire or 0) < 0:
        raise ValueError(f"expire can't be {expire}")
    return float(expire or 0)
