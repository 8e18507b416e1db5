"""``LocalQueue.knows_lock_is_busy`` relies on the responses and errors of the queue's members."""

from collections.abc import Iterator

import pytest

import fencedlock
from fencedlock import BackendUnavailableError
from fencedlock._core.claims import Claim
from fencedlock._core.responses import Waiting
from fencedlock._platform.clock import now_seconds
from fencedlock._runtime.callers.owners import current_owner
from fencedlock._runtime.state.local_queues import LocalQueue


class Crowd:
    """Three members, of which the first waits at the server, and one claim in the backlog."""

    def __init__(self, client: fencedlock.Client) -> None:
        state = client._state
        bound = state.backend.bind_lock("x")
        claims = [Claim(str(n), bound, current_owner(), 30, False, True) for n in range(4)]
        *self.members, self.waiter = claims
        for member in self.members:
            state.queues.join(member, {}, skips_backlog=True)
        queue = state.queues.join(self.waiter, {}, skips_backlog=False)
        assert queue is not None
        self.queue: LocalQueue = queue
        self.members[0].waiting(Waiting(now_seconds(), 1, float("inf")))


@pytest.fixture
def crowd() -> Iterator[Crowd]:
    with fencedlock.connect("memory://") as client:
        yield Crowd(client)


def test_the_backlog_sees_an_error_only_while_a_failed_member_remains(crowd: Crowd) -> None:
    _, first, second = crowd.members
    for member in (first, second):
        crowd.queue.failed(member, BackendUnavailableError("no response"))
    crowd.queue.leave(second)
    with pytest.raises(BackendUnavailableError):
        crowd.queue.knows_lock_is_busy(crowd.waiter)
    crowd.queue.leave(first)
    assert crowd.queue.knows_lock_is_busy(crowd.waiter)


def test_an_expired_member_does_not_prove_that_the_lock_is_busy(crowd: Crowd) -> None:
    crowd.members[0].alive_until = now_seconds()
    assert not crowd.queue.knows_lock_is_busy(crowd.waiter)
