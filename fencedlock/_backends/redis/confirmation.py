"""Sends scripts to a server whose grants have conditions, and makes its replicas confirm them.

``WAIT`` only covers what the master wrote up to the last write of the same connection. A script
must therefore write before each reply that promises something, even if it finds that an earlier
copy of the request has done the work. That copy may have come through another connection.
"""

from __future__ import annotations

from enum import Enum, auto

from fencedlock._backends.redis.replicas import Replicas
from fencedlock._backends.redis.runs import GRANTS, WITHHELD, Run
from fencedlock._backends.redis.wire import LineReply, Wire
from fencedlock._platform.clock import now_seconds

WAIT_FRACTION = 0.25
"""The fraction of a request's timeout for which the server waits for its replicas."""

TICK_SECONDS = 0.1
"""How much later than requested an idle server may end a ``WAIT``, at its default ``hz``."""

RESPITE_SECONDS = 5.0
"""How long renewals skip their ``WAIT`` after one was in vain, so that no lease ends meanwhile."""

_PROMISES = (*GRANTS, b"+renewed ", b"+released", b"+raised")


class Promise(Enum):
    """What a script's reply may promise, which decides how it is confirmed."""

    GRANT = auto()
    """A new hold. It is withheld until the replicas have it."""
    HAND_OFF = auto()
    """A grant that a keepalive finds. It is always withheld, so that the waiter polls."""
    LEASE = auto()
    """A longer lease, a successor or a floor. Without ``min_replicas``, it never fails."""


def is_worth_repeating(reply: object, until: float, timeout_seconds: float) -> bool:
    """Return True for a withheld grant, if another ``WAIT`` would end before the time ``until``."""
    needed_seconds = 1.5 * (WAIT_FRACTION * timeout_seconds + TICK_SECONDS)
    is_withheld = isinstance(reply, bytes) and reply.startswith(WITHHELD)
    return is_withheld and now_seconds() + needed_seconds < until


def is_worth_waiting(replicas: Replicas, timeout_seconds: float) -> bool:
    """Return True if the replicas should confirm a :attr:`Promise.LEASE`."""
    is_at_ease = now_seconds() >= replicas.short_at + RESPITE_SECONDS
    return replicas.is_fixed or (is_at_ease and WAIT_FRACTION * timeout_seconds >= TICK_SECONDS)


def ask_confirmed(
    wire: Wire, packed: bytes, count: int, promise: Promise, timeout_seconds: float
) -> tuple[list[LineReply], bool]:
    """Send ``count`` calls. Return their replies, and False if the replicas were asked in vain."""
    run = wire.run
    replicas = run.replicas
    is_lease = promise is Promise.LEASE
    must_wait = promise is Promise.GRANT or (
        is_lease and is_worth_waiting(replicas, timeout_seconds)
    )
    if not (must_wait and replicas.needed):
        lines = wire.ask_lines(packed, count)
        return lines if is_lease else _screened(run, lines, is_confirmed=not replicas.needed), True
    asked_at = now_seconds()
    wait = replicas.pack_wait(WAIT_FRACTION * timeout_seconds)
    *lines, confirmed = wire.ask_lines(packed + wait, count + 1)
    if isinstance(confirmed, Exception):
        return _failed(lines, confirmed), True
    number = int(confirmed[1:])
    if number >= replicas.needed and True not in map(_is_promise, lines):
        return lines, True  # The scripts may have written nothing, so this shows nothing.
    is_confirmed = replicas.suffice(number, asked_at)
    if replicas.is_fixed and not is_confirmed:
        return _failed(lines, replicas.error_for(number, asked_at)), True
    return lines if is_lease else _screened(run, lines, is_confirmed=is_confirmed), is_confirmed


def _is_promise(line: LineReply) -> bool:
    return isinstance(line, bytes) and line.startswith(_PROMISES)


def _failed(lines: list[LineReply], error: Exception) -> list[LineReply]:
    """Replace the promises with the error. In other replies, it would hide a script's own."""
    return [error if _is_promise(line) else line for line in lines]


def _screened(run: Run, lines: list[LineReply], *, is_confirmed: bool) -> list[LineReply]:
    return [run.screen(line, is_confirmed=is_confirmed) for line in lines]
