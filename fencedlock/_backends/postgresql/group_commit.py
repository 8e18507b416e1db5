"""Group commit: the queued operations of several callers share one transaction.

A client has few connections, and each request occupies one for a round trip and a commit. The
caller that gets a connection (the *carrier*) therefore also sends the operations of the callers
that are still queued (its *riders*). It does not wait for more of them to arrive.

Three rules keep the callers from affecting each other:

- **Only the carrier's operation can wait or fail.** It runs first, so the transaction holds no
  other name's mutex while it waits. The server skips a rider's operation instead.
- **A request that gets no grant never waits for the disk.** It would keep the mutex of a busy name
  meanwhile. The server skips a rider that would put both kinds of request into one transaction.
- **A rider keeps its place in the queue until it has a reply.** If its operation is skipped, or if
  anything happens to the carrier, there is nothing to undo. The rider gets a connection in its
  turn, or rides with the next carrier.

On a semaphore or a read-write lock, operations with the same step ride together in their order.
Once the server has skipped one of them, it also skips the later ones.

Decision 48 has the reasons.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from fencedlock._backends.postgresql.connection import Connection
from fencedlock._backends.postgresql.pool import Loan, Pool
from fencedlock._backends.postgresql.requests import (
    Operation,
    Reply,
    Statements,
    as_literal,
    as_one_select,
)
from fencedlock._backends.server_time import ServerTime
from fencedlock._platform.clock import now_seconds

MAX_RIDERS = 31
"""Each operation takes two advisory locks, and the server has room for 64 per connection."""

MAX_PER_NAME = 16
"""A transaction keeps a name's mutex until it ends, and other clients' renewals wait for that."""

SAME_NAME_US = 10_000
"""Once the riders have run for this long, the server runs no second operation on a name.

A count is not enough, because an operation may have to read hundreds of holders or waiters.
"""

NOT_RUN = ("skipped", "late ")
"""The beginnings of the values of an operation that has had no effect."""


class Group:
    """The riders of one transaction. Only the carrier's thread uses this object."""

    def __init__(self, carrier: Loan, until: float) -> None:
        self._carrier = carrier
        self._until = until
        """The deadline of the carrier's operation."""
        self._riders: dict[Loan, Operation] = {}
        self._keys: set[str] = set()

    def gather(self, pool: Pool, connection: Connection, time: ServerTime) -> str:
        """Take the operations that can go with the carrier's. Return the SQL to append to it."""
        own = self._carrier.operation
        if own is None:
            return ""
        self._keys.add(own.key)
        rides = self._rides(own.key, own.followers, time.server_us(self._until))
        queue = [] if self._carrier.is_urgent else pool.ordinary_queue()
        for rider, operation in _candidates(own, queue):
            patience = rider.patience
            until = 0.0 if patience is None else patience.deadline()
            if until - now_seconds() < connection.patience_seconds / 2:
                continue  # The rider would probably give up before the reply arrives.
            # The statement is made before the rider is taken. A rider that gives up afterwards then
            # knows until when its request can still arrive.
            statements = [operation.statement, *operation.followers]
            sql = self._rides(operation.key, statements, time.server_us(until))
            if pool.add_rider(self._carrier, rider):
                self._riders[rider] = operation
                rides += sql
        return f"; {as_one_select(rides)}" if rides else ""

    def _rides(self, key: str, statements: Sequence[Statements], deadline_us: int) -> list[str]:
        """Return the calls that run these statements on one name, or skip them."""
        rides = []
        for statement in statements:
            literal = as_literal(statement(deadline_us))
            within_us = SAME_NAME_US if key in self._keys else "NULL"
            rides.append(f"SELECT fencedlock.ride_v1('{key}', {literal}, {within_us})")
            self._keys.add(key)
        return rides

    def rolled_back(self) -> None:
        """Record that none of the operations has had an effect."""
        for rider in self._riders:
            rider.was_not_run_by(self._carrier)

    def committed(self, reply: Reply) -> Reply:
        """Give each rider its part of the reply, and return the carrier's part."""
        if not self._riders:
            return reply
        assert self._carrier.operation is not None
        remaining = iter(reply.values)
        own_values = list(islice(remaining, self._carrier.operation.size))
        for rider, operation in self._riders.items():
            values = list(islice(remaining, operation.size))
            if values[0].startswith(NOT_RUN):
                rider.was_not_run_by(self._carrier)
            else:
                rider.was_answered(Reply(values, reply.asked_at, reply.session))
        return Reply(own_values, reply.asked_at, reply.session)


def _candidates(own: Operation, queue: list[Loan]) -> list[tuple[Loan, Operation]]:
    """Return the queued loans whose operations may share a transaction with the carrier's."""
    candidates = []
    room = MAX_RIDERS - len(own.followers)
    first_by_key = {own.key: own}
    size_by_key = {own.key: own.size}
    for loan in queue:
        operation = loan.operation
        if operation is None or loan.is_served():
            continue
        key = operation.key
        first = first_by_key.setdefault(key, operation)
        has_same_step = first.shared_step and first.shared_step == operation.shared_step
        if operation is not first and not has_same_step:
            continue
        # A notification turns off the wait for the disk, which a grant needs.
        if operation.may_notify != own.may_notify or loan.is_riding():
            continue
        # An operation that does not fit counts too, so that no later one overtakes it.
        size_by_key[key] = size_by_key.get(key, 0) + operation.size
        if size_by_key[key] > MAX_PER_NAME:
            continue
        if operation.size > room:
            break
        room -= operation.size
        candidates.append((loan, operation))
    return candidates
