"""Wait until another process has changed the state that a lock protects."""

import time
from contextlib import contextmanager


@contextmanager
def when(lock, is_ready, timeout, interval=0.5):
    """Run a block under the lock, as soon as is_ready() is true under it."""
    give_up_at = time.monotonic() + timeout
    while True:
        with lock.within(max(0, give_up_at - time.monotonic())) as token:
            if is_ready():
                yield token
                return
        if time.monotonic() >= give_up_at:
            raise TimeoutError(f"{lock.name!r} did not become ready")
        time.sleep(interval)
