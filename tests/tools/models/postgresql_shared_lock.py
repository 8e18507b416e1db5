"""A model of checked transactions on a semaphore or a read-write lock in PostgreSQL.

All kinds of lock have the same queue, which ``postgresql_lock.py`` covers. So a claim here gets the
lock whenever there is room for it. A hold may end at any time, because a release and an expiry take
the same steps. Sponsored readers are not modeled.

The model takes PostgreSQL's locks for granted. In particular, ``FOR KEY SHARE`` waits for a
deletion that has not been committed, and fails if the row was deleted since the snapshot.
"""

import sys
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import Any, NamedTuple

from tests.tools.models.search import Rule, run

RULES = {
    "linger": Rule(
        "a hold that ends stays a holder while a transaction has the gate of its token",
        "a checked transaction is open after the next grant",
    ),
    "gate-first": Rule(
        "a check takes the gate before it reads the hold",
        "a checked transaction is open after the next grant",
    ),
    "delete-first": Rule(
        "the end of a hold deletes its row before it probes the gate",
        "a checked transaction is open after the next grant",
    ),
    "fast-release": Rule(
        "a release that probes the gate first keeps the gate until it commits",
        "a checked transaction is open after the next grant",
    ),
    "row-lock": Rule(
        "a check reads the hold with FOR KEY SHARE",
        "a checked transaction is open after the next grant",
    ),
    "new-row": Rule(
        "a lingering hold is a new row, and not an update of the old row",
        "a checked transaction is open after the next grant",
        faults=("snapshot", "share"),
        contenders=3,
    ),
    "token-gate": Rule(
        "readers that share a token also share its gate",
        "a checked transaction is open after the next grant",
        contenders=3,
    ),
    "last-reader": Rule(
        "only the last reader with a token lingers",
        "the transaction of a valid holder is terminated",
        faults=("terminate",),
    ),
    "slots": Rule(
        "a lingering hold keeps its slots", "a checked transaction is open after the next grant"
    ),
    "limit": Rule("a lingering hold counts toward the limit", "a slot is beyond the limit"),
    "alone": Rule(
        "a grant disregards a lingering hold only if no other transaction has its gate",
        "a checked transaction is open after the next grant",
        faults=("share",),
        contenders=3,
    ),
    "keep": Rule(
        "a hold keeps lingering after a grant has disregarded it",
        "a checked transaction is open after the next grant",
        faults=("share",),
        contenders=3,
    ),
    "earlier-check": Rule(
        "a check waits for the transaction in which its hold was granted",
        "the transactions of two holders have passed the check",
        faults=("share",),
    ),
    "earlier-snapshot": Rule(
        "a check fails if its snapshot shows that transaction as open",
        "a checked transaction does not see the previous holder's write",
        faults=("snapshot", "share"),
    ),
}

FAULTS = ("snapshot", "share", "terminate")

NAMES = "abcdefgh"
NOBODY = -1

LIMIT = 2
READ = 0
WRITE = -1
CLAIMS = {1: "a permit", 2: "two permits", READ: "the read lock", WRITE: "the write lock"}

WITH_GATE = ("gated", "waits", "checked")


class Hold(NamedTuple):
    """A row of the table ``holders``."""

    who: int
    permits: int
    token: int
    slots: tuple[int, ...]
    granted_in: int
    """Whose open transaction the grant did not wait for."""
    lingers: bool = False


class Contender(NamedTuple):
    """A client. It acquires the lock once, and may run one transaction, even after its hold."""

    hold: Hold
    transaction: str = "none"
    """none, gated, waits (for an earlier check), checked or ended. Without gate-first also read."""
    snapshot: tuple[Hold, ...] = ()
    """The holds with its token that an old snapshot shows. It is empty at READ COMMITTED."""
    is_stale: bool = False
    """Its snapshot misses a write of a holder that its hold excludes."""
    awaited: int = NOBODY


class Operation(NamedTuple):
    """An operation that removes a row. It has the mutex of the name, and has not committed."""

    row: Hold
    has_deleted: bool = False
    has_probed: bool = False
    has_seen_gate: bool = False
    keeps_gate: bool = False


class World(NamedTuple):
    """The contenders that have got the lock so far, and its committed rows."""

    contenders: tuple[Contender, ...] = ()
    rows: tuple[Hold, ...] = ()
    operation: Operation | None = None
    damage: str = ""


Steps = Iterator[tuple[str, World]]


class Model:
    """Contenders arrive in the order of their names. The first one chooses the kind of lock."""

    def __init__(self, contenders: int, without: str, faults: Sequence[str]) -> None:
        self.first = World()
        self.contenders = contenders
        self.without = without
        self.faults = faults

    def steps(self, world: World) -> Steps:
        for who in range(len(world.contenders)):
            yield from self._transaction(world, who)
        if world.operation is not None:
            yield self._continue(world, world.operation)
            return
        if len(world.contenders) < self.contenders:
            yield from self._grants(world)
        for row in world.rows:
            if row.lingers:
                yield from self._expire(world, row)
            else:
                yield self._continue(world, Operation(row))
                yield from self._fast_release(world, row)

    def damage_of(self, world: World) -> str:
        held = [row for row in world.rows if not row.lingers]
        if any(_excludes(*pair) for pair in combinations(held, 2)):
            return "two holds exclude each other"
        if any(slot >= LIMIT for row in held for slot in row.slots):
            return "a slot is beyond the limit"
        for earlier, later in combinations(world.contenders, 2):
            if earlier.transaction == "checked" and _excludes(earlier.hold, later.hold):
                if later.hold.granted_in != earlier.hold.who:
                    return "a checked transaction is open after the next grant"
                if later.transaction == "checked":
                    return "the transactions of two holders have passed the check"
        if any(each.transaction == "checked" and each.is_stale for each in world.contenders):
            return "a checked transaction does not see the previous holder's write"
        return world.damage

    # --- grant_shared_v1

    def _grants(self, world: World) -> Steps:
        name = NAMES[len(world.contenders)]
        for permits, claim in CLAIMS.items():
            if world.contenders and (permits > 0) != (world.contenders[0].hold.permits > 0):
                continue
            if self._fits(world.rows, permits):
                yield f"{name} gets {claim}", self._add_hold(world, permits, (), NOBODY)
            # Any transaction will do, because a client's record of its own one may be wrong.
            for who in range(len(world.contenders) if "share" in self.faults else 0):
                own = self._disregarded(world, who, permits)
                if own and self._fits(_except(world.rows, own), permits):
                    step = f"{name} gets {claim} in the transaction of {NAMES[who]}"
                    yield step, self._add_hold(world, permits, own, who)

    def _disregarded(self, world: World, who: int, permits: int) -> tuple[Hold, ...]:
        """Return the lingering holds that do not keep out a claim in this transaction."""
        me = world.contenders[who]
        if me.transaction != "checked" or me.hold.permits == permits == READ:
            return ()
        if self._gate_holders(world, me.hold) != [who] and self.without != "alone":
            return ()
        return tuple(row for row in world.rows if row.lingers and row.token == me.hold.token)

    def _fits(self, rows: Sequence[Hold], permits: int) -> bool:
        if permits == WRITE:
            return not rows
        if permits == READ:
            return all(row.permits == READ for row in rows)
        return len(self._taken(rows, "limit")) + permits <= LIMIT

    def _taken(self, rows: Sequence[Hold], rule: str) -> set[int]:
        """Return the slots in use. Those of lingering holds count only with this rule."""
        counted = [row for row in rows if not row.lingers or self.without != rule]
        return {slot for row in counted for slot in row.slots}

    def _add_hold(self, world: World, permits: int, own: Sequence[Hold], granted_in: int) -> World:
        who, others = len(world.contenders), _except(world.rows, own)
        free = [slot for slot in range(2 * LIMIT) if slot not in self._taken(others, "slots")]
        readers = (row for row in others if row.permits == READ and not row.lingers)
        token = next((row.token for row in readers), who + 1)
        hold = Hold(who, permits, token, tuple(free[: max(permits, 0)]), granted_in)
        rows = others if self.without == "keep" else world.rows
        return World((*world.contenders, Contender(hold)), (*rows, hold))

    # --- end_hold_v1, release_permit_v1 and expire_v1

    def _continue(self, world: World, operation: Operation) -> tuple[str, World]:
        """Return the next step of an operation."""
        row = operation.row
        name = NAMES[row.who]
        if row.lingers:
            return f"the lingering hold of {name} is removed", _commit_operation(world, operation)
        if not operation.has_deleted and (operation.has_probed or self.without != "delete-first"):
            after = world._replace(operation=operation._replace(has_deleted=True))
            return f"the end of the hold of {name} deletes its row", after
        if not operation.has_probed:
            operation = operation._replace(
                has_probed=True, has_seen_gate=self._must_linger(world, row)
            )
            after = world._replace(operation=operation)
            return f"the end of the hold of {name} probes the gate", after
        outcome = "lingers" if operation.has_seen_gate else "is gone"
        return f"the hold of {name} {outcome}", _commit_operation(world, operation)

    def _fast_release(self, world: World, row: Hold) -> Steps:
        if row.permits == 1 and not self._gate_holders(world, row):
            operation = Operation(row, has_probed=True, keeps_gate=self.without != "fast-release")
            step = f"the fast release of {NAMES[row.who]} finds the gate free"
            yield step, world._replace(operation=operation)

    def _must_linger(self, world: World, row: Hold) -> bool:
        is_last = all(other.token != row.token for other in _except(world.rows, [row]))
        if self.without == "linger" or not (is_last or self.without == "last-reader"):
            return False
        return bool(self._gate_holders(world, row))

    def _expire(self, world: World, row: Hold) -> Steps:
        name, blockers = NAMES[row.who], self._gate_holders(world, row)
        if not blockers:
            after = world._replace(operation=Operation(row, has_probed=True))
            yield f"a request finds the gate of {name} free", after
        for who in blockers if "terminate" in self.faults else ():
            after = _end_transaction(world, who)
            if any(each.who == who and not each.lingers for each in world.rows):
                after = after._replace(damage="the transaction of a valid holder is terminated")
            yield f"a request terminates the transaction of {NAMES[who]}", after

    def _gate_holders(self, world: World, row: Hold) -> list[int]:
        return [
            who
            for who, each in enumerate(world.contenders)
            if each.transaction in WITH_GATE
            and each.hold.token == row.token
            and (who == row.who or self.without != "token-gate")
        ]

    # --- check_v1

    def _transaction(self, world: World, who: int) -> Steps:
        me, name = world.contenders[who], NAMES[who]
        if me.transaction == "none" and not me.snapshot and "snapshot" in self.faults:
            snapshot = _valid_rows(world, me.hold.token)
            yield f"{name} takes a snapshot", _change(world, who, snapshot=snapshot)
        if me.transaction == ("none" if self.without == "gate-first" else "gated"):
            for row in self._readable(world, me):
                yield f"{name} reads a hold with its token", self._read(world, who, row)
        wants_gate = me.transaction == ("read" if self.without == "gate-first" else "none")
        if wants_gate and not _is_gate_kept(world, me.hold.token):
            state = "checked" if me.transaction == "read" else "gated"
            yield f"{name} takes the gate", _change(world, who, transaction=state)
        if me.transaction == "waits" and world.contenders[me.awaited].transaction == "ended":
            after = _change(world, who, transaction="checked", awaited=NOBODY)
            yield f"{name} stops waiting", after
        if me.transaction == "checked":
            yield f"{name} commits", _commit(world, who)
        elif me.transaction in WITH_GATE:
            yield f"{name} rolls back", _end_transaction(world, who)

    def _readable(self, world: World, me: Contender) -> list[Hold]:
        """Return the rows with which a check can pass now."""
        seen = me.snapshot or _valid_rows(world, me.hold.token)
        if self.without == "row-lock":
            return list(seen)
        lockable = {row.who for row in world.rows if not row.lingers or self.without == "new-row"}
        if world.operation is not None and world.operation.has_deleted:
            lockable.discard(world.operation.row.who)
        return [row for row in seen if row.who in lockable]

    def _read(self, world: World, who: int, row: Hold) -> World:
        if self.without == "gate-first":
            return _change(world, who, transaction="read")
        if row.granted_in == NOBODY or self.without == "earlier-check":
            return _change(world, who, transaction="checked")
        if world.contenders[who].snapshot and self.without != "earlier-snapshot":
            return _end_transaction(world, who)
        return _change(world, who, transaction="waits", awaited=row.granted_in)


def _excludes(one: Hold, other: Hold) -> bool:
    return WRITE in (one.permits, other.permits) or not set(one.slots).isdisjoint(other.slots)


def _except(rows: Sequence[Hold], unwanted: Sequence[Hold]) -> tuple[Hold, ...]:
    return tuple(row for row in rows if row not in unwanted)


def _valid_rows(world: World, token: int) -> tuple[Hold, ...]:
    """Return the valid holds with this token. Their granted_in counts only while it is open."""
    ended = [each.hold.who for each in world.contenders if each.transaction == "ended"]
    return tuple(
        row._replace(granted_in=NOBODY) if row.granted_in in ended else row
        for row in world.rows
        if row.token == token and not row.lingers
    )


def _is_gate_kept(world: World, token: int) -> bool:
    operation = world.operation
    return operation is not None and operation.keeps_gate and operation.row.token == token


def _commit_operation(world: World, operation: Operation) -> World:
    rows = _except(world.rows, [operation.row])
    if operation.has_seen_gate:
        rows = tuple(sorted([*rows, operation.row._replace(lingers=True)]))
    return world._replace(rows=rows, operation=None)


def _commit(world: World, who: int) -> World:
    hold = world.contenders[who].hold
    for other, each in enumerate(world.contenders):
        if each.snapshot and hold.permits != READ and _excludes(hold, each.hold):
            world = _change(world, other, is_stale=True)
    return _end_transaction(world, who)


def _end_transaction(world: World, who: int) -> World:
    return _with(world, who, Contender(world.contenders[who].hold, "ended"))


def _change(world: World, who: int, **fields: Any) -> World:
    return _with(world, who, world.contenders[who]._replace(**fields))


def _with(world: World, who: int, me: Contender) -> World:
    return world._replace(contenders=(*world.contenders[:who], me, *world.contenders[who + 1 :]))


if __name__ == "__main__":
    sys.exit(run("postgresql_shared_lock", Model, RULES, FAULTS))
