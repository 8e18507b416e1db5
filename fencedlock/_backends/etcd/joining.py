"""The transaction that creates the entry of a claim, and its response.

Nothing here does I/O, so an event loop can begin a join. ``acquiring.py`` has the other steps.
"""

from fencedlock._backends.etcd.claim_state import claim_state_of, own_entry
from fencedlock._backends.etcd.entries import Entry, Queue
from fencedlock._backends.etcd.grants import (
    grant_writes,
    holding_value,
    marks_of,
    plan_for,
    waiting_value,
)
from fencedlock._backends.etcd.group_commit import Member
from fencedlock._backends.etcd.keys import LockKeys, keys_under
from fencedlock._backends.etcd.leasing.waiter_leases import WaiterLease
from fencedlock._backends.etcd.queueing import QueueRequests, read_lock, transaction
from fencedlock._backends.etcd.transport.message_types import (
    Compare,
    Operation,
    TxnRequest,
    TxnResponse,
)
from fencedlock._backends.etcd.transport.messages import (
    created_at,
    none_created_since,
    put,
    unmodified_since,
    when,
)
from fencedlock._backends.etcd.transport.templates import serialize
from fencedlock._core.claims import Claim
from fencedlock._core.responses import Grant


class Join(Member):
    """Lets a claim enter if nobody has joined since a queue was read, or else wait.

    Args:
        requests: The lock.
        claim: The claim, which has its key and the lease for its hold.
        queue: A queue with room for the claim. None for the guess that the lock is idle.
        waiter_lease: The lease under which the claim waits. Without one, it takes no place.
        mark_lease: The id of the lease for the marks.
    """

    def __init__(
        self,
        requests: QueueRequests,
        claim: Claim,
        queue: Queue | None,
        waiter_lease: WaiterLease | None,
        mark_lease: int,
    ) -> None:
        self._requests = requests
        self._claim = claim
        state = claim_state_of(claim)
        self._state = state
        self._at_least = requests.session.highest_revision
        keys = requests.keys
        client = requests.session.client
        waiting = b""
        waiting_lease = 0
        if waiter_lease is not None:
            state.use_waiter_lease(waiter_lease)
            waiting = waiting_value(claim).encode()
            waiting_lease = waiter_lease.id
        if claim.shared is None:  # It has room only in an empty queue.
            self._value = holding_value(claim, None)
            self._stored = self._value.encode()
            texts = (keys.prefix, client, state.key, self._stored, waiting)
            numbers = (self._at_least + 1, state.lease.id, mark_lease, waiting_lease)
            super().__init__(keys.queue, serialize(_exclusive_join, texts, numbers))
            return
        queue = queue or Queue(keys, (), None)
        entry = newcomer(claim, queue)
        plan = plan_for(entry, queue, queue.admitted(entry))
        value = holding_value(claim, plan.allocation)
        marks = marks_of(keys, value)
        grant = grant_writes(state.key, value.encode(), state.lease.id, marks, mark_lease)
        is_last = none_created_since(queue.revision, keys.queue, keys.queue_end)
        conditions = [is_last, *plan.conditions]
        write = _enter_or_wait(conditions, grant, state.key, waiting, waiting_lease)
        request = _join(keys, client, state.key, self._at_least, write)
        super().__init__(keys.queue, request)

    def begin(self) -> bool:
        """Record that the join is about to be sent. Return False if the claim has been closed."""
        # This thread sets the flag and then reads ``closed``. A withdrawing thread works in the
        # opposite order, so either nothing is sent, or the withdrawal writes the cutoff.
        self._state.begin_join()
        if self._claim.closed:
            self.abandon()
            return False
        return True

    def abandon(self) -> None:
        """Undo :meth:`begin` for a join that will never be sent."""
        self._state.end_join()

    def read(self) -> Grant | Queue:
        """Record the response, and return the queue, or the grant of a lock that was idle.

        Raises BackendError. A call that has not returned a grant can be repeated.
        """
        response = self.response
        assert response is not None
        is_only_copy = self.sent == 1  # Otherwise another copy may still be executed.
        if is_only_copy and self._claim.shared is None and (grant := self._usual_grant(response)):
            return grant
        self._requests.check_response(response)
        queue = self._requests.queue_in(response)
        self._state.saw(own_entry(self._claim, queue))
        if is_only_copy:
            self._state.end_join()
        self._requests.session.saw_revision(response, self._at_least)
        return queue

    def _usual_grant(self, response: TxnResponse) -> Grant | None:
        """Accept the grant if the lock has no keys but the new mark and the new entry.

        This is the twin of ``accept_grant``, and parses no queue.
        """
        state = self._state
        found = response.responses[-1].response_range.kvs
        revision = response.header.revision
        if len(found) != 2 or revision <= self._at_least:
            return None
        mark, kv = found
        lease_id = state.lease.id
        is_own = kv.value == self._stored and kv.lease == lease_id
        if not is_own or kv.create_revision != revision or mark.version != 1:
            return None
        state.record_grant(Entry(state.key, revision, revision, lease_id, self._value), None)
        state.end_join()
        self._requests.session.saw_revision(response, self._at_least)
        return state.grant(revision, is_abandoned=False)


def newcomer(claim: Claim, queue: Queue) -> Entry:
    """Return the entry that the claim would have if it joined this queue."""
    revision = queue.revision + 1
    return Entry(claim_state_of(claim).key, revision, revision, 0, waiting_value(claim))


def _enter_or_wait(
    conditions: list[Compare], grant: list[Operation], key: bytes, waiting: bytes, lease: int
) -> Operation:
    """Return the operation that enters, or else writes the value ``waiting`` if there is one."""
    return when(conditions, grant, [put(key, waiting, lease)] if waiting else [])


def _join(
    keys: LockKeys, client: bytes, key: bytes, known_revision: int, write: Operation
) -> TxnRequest:
    """Return the transaction that writes a new entry, unless the client has cut its joins off."""
    is_in_time = unmodified_since(known_revision, keys.cutoff_of(client))
    return transaction(keys, [when([is_in_time, created_at(0, key)], [write]), read_lock(keys)])


def _exclusive_join(
    prefix: bytes,
    client: bytes,
    key: bytes,
    holding: bytes,
    waiting: bytes,
    next_revision: int,
    lease: int,
    mark_lease: int,
    waiting_lease: int,
) -> TxnRequest:
    keys = keys_under(prefix)
    grant = grant_writes(key, holding, lease, [keys.mark], mark_lease)
    is_empty = none_created_since(0, keys.queue, keys.queue_end)
    write = _enter_or_wait([is_empty], grant, key, waiting, waiting_lease)
    # The condition adds 1 again, so the request has the number that was passed.
    return _join(keys, client, key, next_revision - 1, write)
