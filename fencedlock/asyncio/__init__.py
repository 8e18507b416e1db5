"""Locks, semaphores and leader election for asyncio.

Each class shares its locks with the blocking class of the same name in :mod:`fencedlock`, and uses
the same clients.
"""

from fencedlock._platform.imports import resolve_lazy_imports as _resolve_lazy_imports
from fencedlock.asyncio._election import Election, Term
from fencedlock.asyncio._locks import FairLock, Lock, RLock
from fencedlock.asyncio._multi import MultiLock
from fencedlock.asyncio._rwlock import ReadLock, RWLock, WriteLock
from fencedlock.asyncio._semaphore import BoundedSemaphore, Permit, Semaphore

__all__ = [
    "BoundedSemaphore",
    "Election",
    "FairLock",
    "Lock",
    "MultiLock",
    "Permit",
    "RLock",
    "RWLock",
    "ReadLock",
    "Semaphore",
    "Term",
    "WriteLock",
]

_resolve_lazy_imports()
