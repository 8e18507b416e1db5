"""The names of the lock classes that both fencedlock and fencedlock.asyncio export."""

from __future__ import annotations

LOCKS = ("RLock", "FairLock", "Lock", "Semaphore", "BoundedSemaphore", "RWLock", "Election")
