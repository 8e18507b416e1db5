"""A shortcut for the tests of detached locks."""

from typing import Any

import fencedlock


def attached(client: fencedlock.Client, secret: str, name: str, **options: Any) -> fencedlock.Lock:
    """Return a new Lock that has taken over a detached lock."""
    lock = fencedlock.Lock(name, **options, client=client)
    lock.attach(secret)
    return lock
