"""``cache.lock()`` for Django's caches, as django-redis has it."""

from __future__ import annotations

from typing import Any

from django.core.cache.backends import redis

from fencedlock.compat import redis_py


class LockMixin:
    """Gives ``lock()`` to the Redis cache of Django or of django-redis. Name it first as a base."""

    lock_class: type[redis_py.Lock] = redis_py.Lock

    def lock(
        self, key: str, version: int | None = None, timeout: float | None = None, **options: Any
    ) -> redis_py.Lock:
        """Return a :class:`fencedlock.compat.redis_py.Lock` on the server of the cache."""
        cache: Any = self
        servers = getattr(cache, "client", None) or cache._cache
        server = options.pop("client", None) or servers.get_client(write=True)
        return self.lock_class(
            server, str(cache.make_key(key, version=version)), timeout, **options
        )


class RedisCache(LockMixin, redis.RedisCache):
    """Django's own cache on Redis, with ``lock()``."""
