"""Let the processes of a race test start at the same moment."""

import time
from contextlib import contextmanager

import fencedlock


@contextmanager
def start_together(name, processes, timeout=60):
    """In the test: start the processes in this block."""
    with fencedlock.RWLock(name).write:
        yield
        give_up_at = time.monotonic() + timeout
        while len(fencedlock.RWLock(name).write.info().waiters) < processes:
            if time.monotonic() > give_up_at:
                raise TimeoutError(
                    f"not all {processes} processes have arrived"
                )
            time.sleep(0.01)


def wait_for_start(name, timeout=60):
    """In each process: call this just before the code that should race."""
    with fencedlock.RWLock(name).read.within(timeout):
        pass
