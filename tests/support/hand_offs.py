"""A check that a release notifies the next waiter, which does not depend on the machine's speed."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import fencedlock
from tests.support.contenders import Contender
from tests.support.waiting import queue_up

LONG_TTL_SECONDS = 3600


@contextmanager
def notified_hand_off(client: fencedlock.Client, name: str, waiter: Contender) -> Iterator[None]:
    """Hold a lock during the block, and then check that a notification wakes its waiter.

    No keepalive and no end of a lease is due during the test, so no timer can wake the waiter, and
    the check needs no tight time limit. The waiter must be in this process.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fencedlock._core.claims.MAX_WAITER_TTL_SECONDS", LONG_TTL_SECONDS)
        with fencedlock.FairLock(name, ttl=LONG_TTL_SECONDS, client=client):
            queue_up(client, name, waiter, ttl=LONG_TTL_SECONDS)
            yield
        assert waiter.answer() is True
        waiter.ask("release", name)
