"""Imports the optional package python-redis-lock. ``_python_redis_lock.pyi`` has its types."""

try:
    from redis_lock import (
        AlreadyAcquired,
        AlreadyStarted,
        InvalidTimeout,
        Lock,
        NotAcquired,
        NotExpirable,
        TimeoutNotUsable,
        TimeoutTooLarge,
        reset_all,
    )
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "fencedlock.compat.redis_lock extends python-redis-lock, which is not installed: "
        "pip install 'fencedlock[redis-lock]'",
        name=error.name,
    ) from error

__all__ = [
    "AlreadyAcquired",
    "AlreadyStarted",
    "InvalidTimeout",
    "Lock",
    "NotAcquired",
    "NotExpirable",
    "TimeoutNotUsable",
    "TimeoutTooLarge",
    "reset_all",
]
