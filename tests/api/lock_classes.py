"""The names of the lock classes that both fencedlock and fencedlock.asyncio export."""

LOCKS = ("RLock", "FairLock", "Lock", "Semaphore", "BoundedSemaphore", "RWLock", "Election")
