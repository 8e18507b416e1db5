"""Lets one test run with each drop-in class, whether it blocks or is awaited."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest
import redis
import redis.asyncio
import redis_lock as original_redis_lock
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry

from fencedlock.compat import redis_lock, redis_py
from fencedlock.compat._steps import result_of

DROP_INS = (redis_py.Lock, redis_py.AsyncLock, redis_lock.Lock)


NOT_OWNED = (redis.exceptions.LockNotOwnedError, redis_lock.NotAcquired)


def label(cls: type) -> str:
    return f"{cls.__module__.rpartition('.')[2]}.{cls.__name__}"


def each_of(*classes: type) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("cls", classes, ids=label)


def original_of(cls: type) -> Any:
    originals = (redis.lock.Lock, redis.asyncio.lock.Lock, original_redis_lock.Lock)
    return next(each for each in originals if issubclass(cls, each))


class Uniform:
    """A lock of any of these classes, with blocking methods that have the same arguments."""

    def __init__(self, lock: Any, loop: asyncio.AbstractEventLoop) -> None:
        self.lock = lock
        self._loop = loop
        self._is_redis_lock = isinstance(lock, original_redis_lock.Lock)

    def call(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not isinstance(self.lock, redis.asyncio.lock.Lock):
            return function(*args, **kwargs)

        async def run() -> Any:
            return await result_of(function(*args, **kwargs))

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result()

    def acquire(self, seconds: int | None = 0) -> bool:
        """Wait for so many seconds, or for ever."""
        if seconds == 0:
            return bool(self.call(self.lock.acquire, blocking=False))
        option = "timeout" if self._is_redis_lock else "blocking_timeout"
        return bool(self.call(self.lock.acquire, **{option: seconds}))

    def release(self) -> None:
        self.call(self.lock.release)

    def set_expiry(self, seconds: int) -> None:
        options = {} if self._is_redis_lock else {"replace_ttl": True}
        self.call(self.lock.extend, seconds, **options)

    def owned(self) -> bool:
        if self._is_redis_lock:
            return bool(self.lock.get_owner_id() == self.lock.id)
        return bool(self.call(self.lock.owned))

    def locked(self) -> bool:
        return bool(self.call(self.lock.locked))

    def adopt(self, other: Uniform) -> Uniform:
        """Take on the identity of a holder, as a worker does that was sent its token or id."""
        if self._is_redis_lock:
            self.lock._id = other.lock.id
        else:
            self.lock.local.token = other.lock.local.token
        return self

    @property
    def token(self) -> Any:
        return self.lock.fencing_token


class Locks:
    """Makes locks for one key. Each has its own redis-py client, which does not retry."""

    def __init__(self, url: str, name: str) -> None:
        self.url = url
        self.key = f"lock:{name}"
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()
        self._clients: list[Any] = []

    def __call__(self, cls: Any, seconds: float | None = 600, server: Any = None) -> Uniform:
        """``server`` is a URL or a client."""
        is_async = issubclass(cls, redis.asyncio.lock.Lock)
        if server is None or isinstance(server, str):
            module: Any = redis.asyncio if is_async else redis
            retry = (AsyncRetry if is_async else Retry)(NoBackoff(), 0)
            server = module.Redis.from_url(server or self.url, retry=retry, socket_timeout=None)
        self._clients.append(server)
        if issubclass(cls, original_redis_lock.Lock):
            lock = cls(server, self.key.removeprefix("lock:"), seconds, strict=False)
        else:
            lock = cls(server, self.key, seconds, sleep=0.01, thread_local=False)
        return Uniform(lock, self.loop)

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._close_clients(), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

    async def _close_clients(self) -> None:
        for client in self._clients:
            await result_of(client.aclose() if hasattr(client, "aclose") else client.close())
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
