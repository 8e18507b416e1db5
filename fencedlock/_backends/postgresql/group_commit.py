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

Decision 48 has the reasons.
"""

from __future__ import annotations

from fencedlock._backends.postgresql.connection import Connection
from fencedlock._backends.postgresql.pool import Loan, Pool
from fencedlock._backends.postgresql.requests import Operation, Reply, as_literal, as_one_select
from fencedlock._backends.server_time import ServerTime
from fencedlock._platform.clock import now_seconds

MAX_RIDERS = 31
"""Each operation takes two advisory locks, and the server has room for 64 per connection."""

_NOT_RUN = ("skipped", "late ")
"""The beginnings of the values of an operation that has had no effect."""


class Group:
    """The riders of one transaction. Only the carrier's thread uses this object."""

    def __init__(self, carrier: Loan) -> None:
        self._carrier = carrier
        self._riders: list[Loan] = []

    def gather(self, pool: Pool, connection: Connection, time: ServerTime) -> str:
        """Take the operations that can go with the carrier's. Return the SQL to append to it."""
        rides = []
        for rider, operation in _candidates(self._carrier, pool):
            patience = rider.patience
            until = 0.0 if patience is None else patience.deadline()
            if until - now_seconds() < connection.patience_seconds / 2:
                continue  # The rider would probably give up before the reply arrives.
            # The statement is made before the rider is taken. A rider that gives up afterwards then
            # knows until when its request can still arrive.
            statement = operation(time.server_us(until))
            if pool.add_rider(self._carrier, rider):
                self._riders.append(rider)
                arguments = f"'{operation.key}', {as_literal(statement)}"
                rides.append(f"SELECT fencedlock.ride_v1({arguments})")
        return f"; {as_one_select(rides)}" if rides else ""

    def rolled_back(self) -> None:
        """Record that none of the operations has had an effect."""
        for rider in self._riders:
            rider.was_not_run_by(self._carrier)

    def committed(self, reply: Reply) -> Reply:
        """Give each rider its part of the reply, and return the carrier's part."""
        if not self._riders:
            return reply
        own_value, *values = reply.values
        for rider, value in zip(self._riders, values, strict=True):
            if value.startswith(_NOT_RUN):
                rider.was_not_run_by(self._carrier)
            else:
                rider.was_answered(Reply([value], reply.asked_at, reply.session))
        return Reply([own_value], reply.asked_at, reply.session)


def _candidates(carrier: Loan, pool: Pool) -> list[tuple[Loan, Operation]]:
    """Return the queued loans whose operations may share the carrier's transaction."""
    own = carrier.operation
    if own is None or carrier.is_urgent:
        return []
    candidates = []
    seen_keys = {own.key}  # The operations on one name keep their order.
    for loan in pool.ordinary_queue():
        operation = loan.operation
        if operation is None or operation.key in seen_keys or loan.is_served():
            continue
        seen_keys.add(operation.key)
        # A notification turns off the wait for the disk, which a grant needs.
        if operation.may_notify == own.may_notify and not loan.is_riding():
            candidates.append((loan, operation))
            if len(candidates) == MAX_RIDERS:
                break
    return candidates
