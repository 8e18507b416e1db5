"""The locks of this library for tasks. They are one lock with the blocking ones of their name."""

from fencedlock.asyncio.locks import FairLock, Lock, MultiLock, RLock

__all__ = ["FairLock", "Lock", "MultiLock", "RLock"]
