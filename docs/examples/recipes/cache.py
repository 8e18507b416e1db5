"""Fill a cache entry once, or without the lock if the lock server is down."""

from contextlib import suppress

import fencedlock
import fencedlock.asyncio

cache_locks = fencedlock.connect("redis://localhost:6379/0", outage_timeout=0.5)
cache = {}  # stands for the cache that your processes share


def get_or_fill(key, compute):
    value = cache.get(key)
    if value is not None:
        return value

    lock = fencedlock.RLock(f"cache/{key}", client=cache_locks)
    try:  # only acquire(), so that an error of compute() causes no second call
        locked = lock.acquire(timeout=5)
    except fencedlock.BackendUnavailableError:
        locked = False

    try:
        value = cache.get(key)  # the previous holder may have filled it
        if value is None:
            value = compute()
            cache[key] = value
        return value
    finally:
        if locked:
            with suppress(fencedlock.LockLostError):
                lock.release()


async def get_or_fill_async(key, compute):
    value = cache.get(key)
    if value is not None:
        return value

    lock = fencedlock.asyncio.RLock(f"cache/{key}", client=cache_locks)
    try:
        locked = await lock.acquire(timeout=5)
    except fencedlock.BackendUnavailableError:
        locked = False

    try:
        value = cache.get(key)
        if value is None:
            value = await compute()
            cache[key] = value
        return value
    finally:
        if locked:
            with suppress(fencedlock.LockLostError):
                await lock.release()
