"""Functions that the etcd tests run in waiting threads."""

import pytest

import fencedlock


def wait_until_cancelled(lock: fencedlock.RLock, cancellation: fencedlock.Cancellation) -> None:
    with pytest.raises(fencedlock.AcquireCancelledError):
        lock.acquire(cancel=cancellation)
