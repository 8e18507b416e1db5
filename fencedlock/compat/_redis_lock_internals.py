"""Adapters for the private attributes of python-redis-lock's ``Lock``.

No other module uses these attributes. A drop-in calls :func:`require_internals` when it is created,
so an incompatible release causes a clear error before any key is acquired.
"""

from __future__ import annotations

from typing import Any

from fencedlock.compat._python_redis_lock import Lock
from fencedlock.errors import ConfigurationError

_REQUIRED = ("_client", "_name", "_stop_lock_renewer", "_lock_renewal_thread")


def require_internals(lock: Lock) -> None:
    """Raise ConfigurationError if the lock lacks an attribute that this module uses."""
    missing = [name for name in _REQUIRED if not hasattr(lock, name)]
    if missing:
        raise ConfigurationError(
            "fencedlock does not support this version of python-redis-lock, whose Lock has no "
            f"{', '.join(missing)}: upgrade fencedlock, or install python-redis-lock 4.0.1"
        )


def server_of(lock: Lock) -> Any:
    """Return the redis-py client of the lock."""
    return lock._client  # noqa: SLF001 - adapter for python-redis-lock


def key_name_of(lock: Lock) -> str:
    """Return the name of the lock's key, including the prefix ``lock:``."""
    return lock._name  # noqa: SLF001 - adapter for python-redis-lock


def stop_auto_renewal(lock: Lock) -> None:
    """Stop the thread of ``auto_renewal``, if there is one, and wait for it to end."""
    lock._stop_lock_renewer()  # noqa: SLF001 - adapter for python-redis-lock


def copy_without_auto_renewal(lock: Lock) -> Lock:
    """Return an original lock with the same key and id, whose release waits for no thread."""
    twin = Lock.__new__(Lock)
    vars(twin).update(vars(lock), _lock_renewal_thread=None)
    return twin
