"""Let urgent jobs pass batch jobs."""

from contextlib import contextmanager, nullcontext

import fencedlock


@contextmanager
def take_turn(name, *, is_urgent):
    queue = nullcontext() if is_urgent else fencedlock.FairLock(f"{name}/batch")
    with queue, fencedlock.FairLock(name) as token:
        yield token
