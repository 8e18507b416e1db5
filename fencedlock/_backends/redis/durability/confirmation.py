"""Sends scripts to a server whose grants have conditions, and makes its replicas confirm them.

``WAIT`` only covers what the master wrote up to the last write of the same connection. A script
must therefore write before each reply that promises something, even if it finds that an earlier
copy of the request has done the work. That copy may have come through another connection.
"""

from enum import Enum, auto

from fencedlock._backends.redis.durability.replicas import Replicas
from fencedlock._backends.redis.durability.runs import GRANTS, WITHHELD, RedisRun
from fencedlock._backends.redis.transport.connections import MIN_WAIT_SECONDS
from fencedlock._backends.redis.transport.wire import LineReply, Wire
from fencedlock._platform.clock import now_seconds

WAIT_FRACTION = 0.25
"""The fraction of a request's timeout for which the server waits for its replicas."""

TICK_SECONDS = 0.1
"""How much later than requested an idle server may end a ``WAIT``, at its default ``hz``."""

RESPITE_SECONDS = 5.0
"""How long renewals skip their ``WAIT`` after one was in vain, so that no lease ends meanwhile."""

UNCONFIRMED = b"unconfirmed"
"""The last word of the reply to a renewal that the replicas may not have."""

_PROMISES = (*GRANTS, b"+renewed ", b"+released", b"+raised")


class Promise(Enum):
    """What a script's reply may promise, which decides how it is confirmed."""

    GRANT = auto()
    """A new hold. It is withheld until the replicas have it."""
    GRANT_OR_PLACE = auto()
    """Like ``GRANT``, but the ``WAIT`` is sent only after a grant, instead of with the request.

    A place in the queue needs none. On Valkey 9.1, its ``WAIT`` would often delay that of the next
    holder by 40 ms.
    """
    HAND_OFF = auto()
    """A grant that a keepalive finds. It is always withheld, so that the waiter polls."""
    LEASE = auto()
    """A successor, a floor or a longer lease.

    Without ``min_replicas``, it counts even if it is unconfirmed, except for an overdue renewal.
    """
    TIMELY_RENEWAL = auto()
    """Like ``LEASE``, but it does not wait if that would delay other renewals too much."""

    def ask(
        self, wire: Wire, packed: bytes, count: int, timeout_seconds: float, left_seconds: float
    ) -> tuple[list[LineReply], bool]:
        """Send ``count`` calls. Return their replies, and False if the ``WAIT`` was in vain."""
        # The WAIT must end well within the time that is left.
        usable_seconds = max(left_seconds - TICK_SECONDS, MIN_WAIT_SECONDS)
        return _ask_confirmed(wire, packed, count, self, min(timeout_seconds, 2 * usable_seconds))

    def is_worth_repeating(self, reply: object, until: float, timeout_seconds: float) -> bool:
        """Return True if an unconfirmed request should be sent again before the time ``until``."""
        needed_seconds = 1.5 * (WAIT_FRACTION * timeout_seconds + TICK_SECONDS)
        is_promise = isinstance(reply, bytes) and reply.startswith((WITHHELD, *_PROMISES))
        return is_promise and now_seconds() + needed_seconds < until


def _ask_confirmed(
    wire: Wire, packed: bytes, count: int, promise: Promise, timeout_seconds: float
) -> tuple[list[LineReply], bool]:
    run: RedisRun = wire.run
    replicas = run.replicas
    if not (replicas.needed and _must_wait(promise, replicas, timeout_seconds)):
        lines = wire.ask_lines(packed, count)
        return _screened(run, lines, is_confirmed=not replicas.needed), True
    asked_at = now_seconds()
    wait = replicas.pack_wait(WAIT_FRACTION * timeout_seconds)
    if promise is Promise.GRANT_OR_PLACE:
        lines = wire.ask_lines(packed, count)
        if not _is_promise(lines[-1]):
            return lines, True
        (confirmed,) = wire.ask_lines(wait, 1)
    else:
        *lines, confirmed = wire.ask_lines(packed + wait, count + 1)
    if isinstance(confirmed, Exception):
        return _failed(lines, confirmed), True
    number = int(confirmed[1:])
    if number >= replicas.needed and True not in map(_is_promise, lines):
        return lines, True  # The scripts may have written nothing, so this shows nothing.
    is_confirmed = replicas.suffice(number, asked_at)
    if replicas.is_fixed and not is_confirmed:
        return _failed(lines, replicas.error_for(number, asked_at)), True
    return _screened(run, lines, is_confirmed=is_confirmed), is_confirmed


def _must_wait(promise: Promise, replicas: Replicas, timeout_seconds: float) -> bool:
    if promise is not Promise.TIMELY_RENEWAL or replicas.is_fixed:
        return promise is not Promise.HAND_OFF
    has_respite = now_seconds() < replicas.short_at + RESPITE_SECONDS
    return not has_respite and WAIT_FRACTION * timeout_seconds >= TICK_SECONDS


def _is_promise(line: LineReply) -> bool:
    return isinstance(line, bytes) and line.startswith(_PROMISES)


def _failed(lines: list[LineReply], error: Exception) -> list[LineReply]:
    """Replace the promises with the error. In other replies, it would hide a script's own."""
    return [error if _is_promise(line) else line for line in lines]


def _screened(run: RedisRun, lines: list[LineReply], *, is_confirmed: bool) -> list[LineReply]:
    if not is_confirmed:
        lines = [_marked(line) for line in lines]
    return [run.screen(line, is_confirmed=is_confirmed) for line in lines]


def _marked(line: LineReply) -> LineReply:
    if isinstance(line, bytes) and line.startswith(b"+renewed "):
        return b"%b %b\r\n" % (line.rstrip(), UNCONFIRMED)
    return line
