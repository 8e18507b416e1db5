"""The pool of connections of one client. They are few, and opened when a call needs one."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from fencedlock._backends.redis.connector import Connector
from fencedlock._backends.redis.refusals import Meaning, meaning_of
from fencedlock._backends.redis.scripts import Scripts, lacks_script, pack, with_text
from fencedlock._backends.redis.wire import SIGNS, LineReply, Wire, is_plain
from fencedlock._errors import BackendUnavailableError, FencedLockError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import raise_if_handlers, raised_by_handler
from fencedlock._platform.process import CopiedProcessError, initialized
from fencedlock._platform.wakeup import Wakeup

MAX_CONNECTIONS = 32
"""The number of calls that may be in flight at once. If there are more threads, they take turns,
because one server answers one call at a time anyway. Threads that look at the same moment may open
a few connections more.
"""

IDLE_SECONDS = 1.0
"""The time after which a connection that no call has needed is closed, unless it is the last."""

STALE_SECONDS = 1.0
"""The time after which a NAT or a load balancer on the way may have silently forgotten an idle
connection.
"""

PROBE_SECONDS = 0.25
"""The time to wait for the answer to the first question on a connection that was idle for that
long, or twice the time that opening it took, if this is longer. Then the question is asked again
through a new connection.
"""

MIN_WAIT_SECONDS = 0.01

POLL_SECONDS = 0.05
"""The interval at which a thread that waits for a connection checks whether there is one. Usually
it is woken sooner, but an interrupt may lose a wake-up.
"""

_LINE_BYTES = 256
"""The size of the buffer for one answer of a script, which is shorter. Python allocates a small
buffer faster than a large one.
"""


def left_of(timeout_seconds: float, asked_at: float) -> float:
    """Return what is left of a time limit that began at ``asked_at``, for one more question."""
    return max(MIN_WAIT_SECONDS, asked_at + timeout_seconds - now_seconds())


class ConnectionCallbacks(NamedTuple):
    """The functions that :class:`Connections` calls, in the thread that notices the event."""

    on_new: Callable[[], object]
    """A connection was opened. It may lead to a different server than the earlier ones."""
    on_failure: Callable[[], object]
    """A connection has failed or the server is unavailable, as happens during a failover."""
    on_switch: Callable[[], object]
    """The server is no longer the master."""


class _Retry(NamedTuple):
    """The next attempt after a failure. Its times are local."""

    begins_at: float
    until: float
    attempts: int
    """The number of attempts that are left, including this one."""


class Connections:
    """The connections for calls.

    A call takes an idle connection, or opens one in its own thread. If too many are in use, it
    waits until one is given back.

    There is no separate counter of connections, so one that an interrupt drops does not count any
    more as soon as it is garbage-collected.

    There is no mutex, but only single steps of sets, dicts and deques, because a signal handler or
    a destructor may need a connection while its thread is anywhere in here.
    """

    def __init__(self, connector: Connector, callbacks: ConnectionCallbacks) -> None:
        self._connector = connector
        self._idle: deque[Wire] = deque()
        self._known: set[weakref.ref[Wire]] = set()
        """Every connection that may be open, idle or not."""
        self._kept: set[weakref.ref[Wire]] = set()
        """The connections of subscribers and event loops, of which there may be any number."""
        self._waiting: dict[Wakeup, None] = {}
        """The wakeups of the threads that wait for a connection, in order of arrival."""
        self._closed = False
        self._generation = 0
        """The number of changes of the master that were noticed."""
        self._trim_at = 0.0
        self._has_lost_one = False
        """True if a connection that worked has ended since :meth:`was_disconnected` was called."""
        self._callbacks = callbacks

    def ask(self, packed: bytes, timeout_seconds: float, first: bytes = b"") -> Any:
        """Send one packed command, and return its reply of any form. Raises BackendError.

        The command ``first`` is sent before it, on the same connection.
        """

        def talk(wire: Wire, packed: bytes) -> Any:
            try:
                if first:
                    wire.ask(first)
                return wire.ask(packed)
            except self._connector.exceptions.ResponseError as error:
                return error  # the connection stays in use

        reply = self.converse(packed, timeout_seconds, now_seconds(), 1, talk)[0]
        if isinstance(reply, Exception):
            raise self.refusal(reply) from reply
        return reply

    def take_ready(self, now: float) -> Wire | None:
        """Return a connection on which a thread can ask and then wait for several answers.

        It is idle and was used a moment ago. Return None if there is none, or if polling does not
        tell when an answer has come. The user returns it to :meth:`take_line`.
        """
        if not initialized[0]:
            return None
        try:
            wire = self._idle.pop()
        except IndexError:
            return None
        if now - wire.used_at > STALE_SECONDS or not is_plain(wire.sock):
            self._idle.append(wire)
            return None
        return wire

    def take_line(self, wire: Wire, asked_at: float) -> bytes | None:
        """Read the answer to a command that was sent on such a connection.

        Return nothing if the server has refused to execute it, and None if there is no answer.
        """
        reply: bytes | None = None
        try:
            received = wire.sock.recv(_LINE_BYTES)
            if not initialized[0]:
                raise CopiedProcessError  # the answer is the original's
            if received[-2:] == b"\r\n" and received.find(b"\n") == len(received) - 1:
                if received[:1] in SIGNS:
                    reply = received
                elif received[:1] == b"-":
                    reply = b""
            if reply is not None:
                wire.replied(asked_at)
                self._idle.append(wire)
        except BaseException as error:
            self.drop(wire)
            if not self._connector.is_ours(error):
                raise raised_by_handler(error) or error from None
            return None
        if reply is None:
            self.drop(wire)
        elif self._waiting or self._closed:
            self._attend()
        return reply

    def converse(  # noqa: C901, PLR0912, PLR0915 - inlined, because every request runs it
        self,
        packed: bytes,
        timeout_seconds: float,
        now: float,
        attempts: int = 1,
        talk: Callable[[Wire, bytes], Any] | None = None,
        repack: Callable[..., bytes] | None = None,
        arguments: tuple[Any, ...] = (),
    ) -> tuple[Any, int]:
        """Send packed commands, and return the reply and how often they were sent.

        ``talk`` is one of :class:`Wire`'s ways to ask. Without it, the reply is one line, like
        those of :meth:`Wire.ask_lines`. ``now`` is the local time. Each of the ``attempts`` waits
        up to ``timeout_seconds`` for its answer. ``repack`` makes the same commands anew from these
        ``arguments``, for a connection that was opened meanwhile. It may lead to another server,
        which has to be told of higher floors.

        If the server has not loaded a script, the commands are sent again with the script's text.

        Raises BackendUnavailableError if even the last attempt had no answer. What a signal handler
        raises is raised unchanged.
        """
        sent = 0
        began_at = now
        until = now + timeout_seconds
        waited = False
        by_text = False
        while True:
            wire: Wire | None = None
            try:
                if not initialized[0]:
                    raise CopiedProcessError  # the connections are the original's
                try:
                    wire = self._idle.pop()
                except IndexError:
                    wire = self._take(until - now_seconds())
                    waited = True
                seconds = timeout_seconds
                if now - wire.used_at > STALE_SECONDS or waited:
                    seconds = self._reply_timeout(wire, now, until)
                    if waited and repack is not None:
                        packed = repack(*arguments)
                        if by_text:
                            packed = with_text(packed)
                if wire.timeout_seconds != seconds:
                    wire.limit(seconds)
                sent += 1
                if talk is None:  # spelt out, because each acquisition runs it
                    sock = wire.sock
                    sock.sendall(packed)
                    wire.wait_for_reply()
                    reply = sock.recv(_LINE_BYTES)
                    if not (
                        reply[:1] in SIGNS
                        and reply[-2:] == b"\r\n"
                        and reply.find(b"\n") == len(reply) - 1
                    ):
                        reply = wire.lines(reply, 1)[0]
                else:
                    reply = talk(wire, packed)
                if not initialized[0]:
                    # A signal handler has forked in the middle, so the reply is for the original.
                    raise CopiedProcessError
                wire.replied(now)
                self._idle.append(wire)
            except BaseException as error:
                now, until, attempts = self._after_failure(
                    error, wire, sent, attempts, timeout_seconds, until, began_at
                )
                if wire is not None and self.is_left(wire):
                    sent = 0
                waited = True
            else:
                if self._waiting or self._closed:
                    self._attend()
                if type(reply) is bytes or by_text or not lacks_script(reply):
                    return reply, sent
                packed = with_text(packed)
                by_text = True
                waited = True
                sent -= 1

    def is_left(self, wire: Wire) -> bool:
        """Return True if the connection was opened before the master changed."""
        return wire.generation != self._generation

    def _reply_timeout(self, wire: Wire, now: float, until: float) -> float:
        """Return how long this question may wait for its answer."""
        left = max(until - now_seconds(), MIN_WAIT_SECONDS)
        if now - wire.used_at <= STALE_SECONDS:
            return left
        return min(left, max(PROBE_SECONDS, 2 * wire.connect_seconds))

    def _after_failure(
        self,
        error: BaseException,
        wire: Wire | None,
        sent: int,
        attempts: int,
        timeout_seconds: float,
        until: float,
        began_at: float,
    ) -> _Retry:
        """Return when the next attempt begins and has to end, and how many are left, including it.

        Raise the error if there is no next attempt.

        Everything that the library sends may be repeated. If an idle connection was closed by the
        server or forgotten by something on the way, what was sent through it is sent again at once,
        in addition to the attempts that were asked for.
        """
        ours: FencedLockError | None = None
        try:
            if wire is not None:
                self.drop(wire)
            if not self._connector.is_ours(error):
                raise raised_by_handler(error) or error
            assert isinstance(error, Exception)
            if wire is not None:
                now = now_seconds()
                silent = self._connector.is_silent(error)
                cut = self._connector.is_cut(error)
                closed_while_idle = cut and wire.has_replied
                probe_failed = silent and wire.timeout_seconds < timeout_seconds
                if now < until and (closed_while_idle or probe_failed):
                    self._callbacks.on_failure()
                    self.close_idle()
                    return _Retry(now, until, attempts)
                if attempts > 1 and (silent or cut):
                    self._callbacks.on_failure()
                    return _Retry(now, now + timeout_seconds, attempts - 1)
            ours = self.refusal(error)
            if isinstance(ours, BackendUnavailableError):
                ours.record_attempt(sent=sent > 0, asked_at=began_at)
            raise ours from (None if ours is error else error)
        finally:
            # An error that is kept in a variable of a frame of its traceback keeps all of these
            # frames alive.
            del ours, error

    def refusal(self, error: Exception) -> FencedLockError:
        """Return our error for one that the server answered or the connection raised.

        If the server is no longer the master, end all connections.
        """
        if meaning_of(error).meaning is Meaning.MOVED_AWAY:
            self.hang_up()
        ours = self._connector.error_for(error)
        if isinstance(ours, BackendUnavailableError):
            self._callbacks.on_failure()
        return ours

    # --- taking, opening and closing

    def _take(self, timeout_seconds: float) -> Wire:
        """Open a connection. If too many are open, wait for one that nobody uses any more.

        Raises BackendError if none can be opened, or if time runs out.
        """
        until = now_seconds() + timeout_seconds
        wakeup = Wakeup()
        try:
            self._waiting[wakeup] = None
            while len(self._known) >= MAX_CONNECTIONS:
                with suppress(IndexError):
                    return self._idle.pop()
                left = until - now_seconds()
                if left <= 0:
                    raise BackendUnavailableError(
                        f"all {MAX_CONNECTIONS} connections to the lock server at "
                        f"{self._connector.where} wait for replies"
                    )
                wakeup.wait(min(left, POLL_SECONDS))
        finally:
            self._waiting.pop(wakeup, None)
        return self._open(self._known, until)

    def take_new(self, timeout_seconds: float) -> Wire:
        """Open a connection for a user who keeps it, and returns it to :meth:`drop`.

        Raises BackendError if that fails.
        """
        if not initialized[0]:
            raise CopiedProcessError  # the connections are the original's
        return self._open(self._kept, now_seconds() + timeout_seconds)

    def _open(self, known: set[weakref.ref[Wire]], until: float) -> Wire:
        """Open a connection in the calling thread, until this local time.

        Raises BackendError if that fails. What a signal handler raises is raised unchanged.
        """
        if self._closed:
            raise BackendUnavailableError(
                f"the connections to the lock server at {self._connector.where} are closed"
            )
        wire = Wire(self._connector(), self._generation)
        known.add(weakref.ref(wire, known.discard))
        try:
            wire.open(max(MIN_WAIT_SECONDS, until - now_seconds()))
        except BaseException as error:
            self.drop(wire)
            raise_if_handlers(error)
            if not isinstance(error, Exception):
                raise
            raise self._connector.connecting_error(error) from error
        if self.is_left(wire):  # it leads to the master of before
            self.drop(wire)
            return self._open(known, until)
        self._callbacks.on_new()
        return wire

    def drop(self, wire: Wire) -> None:
        """Close a connection, and let another one be opened in its place."""
        with suppress(ValueError):
            self._idle.remove(wire)  # it is there if Ctrl-C came just after it was given back
        self._end(wire)
        self._attend()

    def _end(self, wire: Wire) -> None:
        # Whatever the reason, this may have been the last connection that could show a restart.
        if wire.has_replied or (wire.sock is not None and weakref.ref(wire) in self._kept):
            self._has_lost_one = True
        self._close(wire)

    def _close(self, wire: Wire) -> None:
        wire.close()
        reference = weakref.ref(wire)
        self._known.discard(reference)
        self._kept.discard(reference)

    def _attend(self) -> None:
        """Tell a waiting thread that a connection is idle, or that one more may be opened.

        If the client is closed, close the idle connections instead.
        """
        if self._closed:
            self.close_idle()
            return
        for wakeup in list(self._waiting):
            wakeup.wake()
            return

    def was_disconnected(self) -> bool:
        """Return True if a connection has ended since the last call, even an idle one."""
        for wire in list(self._idle):
            used_at = wire.used_at
            # If a call has taken the connection meanwhile, what can be read is its response.
            if wire.is_readable() and wire in list(self._idle) and wire.used_at == used_at:
                self._callbacks.on_failure()
                self.close_idle()
        if not self._has_lost_one:
            return False
        self._has_lost_one = False
        return True

    def trim(self, now: float) -> float | None:
        """Close idle connections that no call has needed for a while, except for the last.

        Return the local time of the next call, or None if no more than one is left.
        """
        if now >= self._trim_at:
            self._trim_at = now + IDLE_SECONDS
            for wire in list(self._idle)[:-1]:  # the last one is the next to be taken
                if now - wire.used_at >= IDLE_SECONDS:
                    try:
                        self._idle.remove(wire)
                    except ValueError:
                        continue  # taken meanwhile
                    self._close(wire)
                    self._attend()
        return self._trim_at if len(self._idle) > 1 else None

    def close(self) -> None:
        """Close all idle connections, and the others once their calls have ended."""
        self._closed = True
        self.close_idle()

    def hang_up(self) -> None:
        """End all connections, including those of calls in flight: another server is the master.

        Later questions go to wherever the server's name leads by then. What was sent before does
        not count as sent there, so a hold that the new master does not know is lost, and not
        released by a copy of the request.
        """
        self._generation += 1
        self._callbacks.on_failure()
        self.mistrust()
        self._callbacks.on_switch()

    def mistrust(self) -> None:
        """End all connections, including those of calls in flight."""
        for wire in self._all():
            wire.hang_up()
        self.close_idle()

    def forget(self) -> None:
        """In a forked child, close the copies of the sockets without a word to the server."""
        for wire in self._all():
            wire.forget()
        self._idle.clear()
        self._closed = True

    def _all(self) -> list[Wire]:
        found = [known() for known in (*self._known, *self._kept)]
        return [wire for wire in found if wire is not None]

    def close_idle(self) -> None:
        """Close all idle connections."""
        with suppress(IndexError):
            while True:
                self._end(self._idle.pop())


WAIT_FRACTION = 0.25
"""The share of a question's time limit for which the server waits for its replicas."""

_GRANTS = (b":", b"+granted ", b"+renewed ")
"""How the answers begin that give somebody a lease."""


class ConfirmedConnections(Connections):
    """Connections that ask, together with each script, how many replicas have what it wrote.

    The server answers that only for what the same connection has written. An answer that gives a
    lease is replaced by BackendUnavailableError if too few replicas have it.
    """

    def __init__(
        self,
        connector: Connector,
        callbacks: ConnectionCallbacks,
        min_replicas: int,
        scripts: Scripts,
    ) -> None:
        super().__init__(connector, callbacks)
        self._min_replicas = min_replicas
        self._unconfirmed = (
            scripts.release.head.encode(),
            scripts.withdraw.head.encode(),
            scripts.shared.release.head.encode(),
            scripts.shared.withdraw.head.encode(),
        )
        """How the calls begin that give nobody a lease of which their client hears."""
        self._closing = scripts.leave.head.encode()
        """How a call begins that keeps a lock closed for somebody who comes later."""

    def converse(
        self,
        packed: bytes,
        timeout_seconds: float,
        now: float,
        attempts: int = 1,
        talk: Callable[[Wire, bytes], Any] | None = None,
        repack: Callable[..., bytes] | None = None,
        arguments: tuple[Any, ...] = (),
    ) -> tuple[Any, int]:
        count = _script_calls(talk)
        if not count or packed.startswith(self._unconfirmed):
            return super().converse(packed, timeout_seconds, now, attempts, talk, repack, arguments)
        wait_ms = max(1, int(1000 * WAIT_FRACTION * timeout_seconds))
        wait = pack("WAIT", str(self._min_replicas), str(wait_ms))

        def pack_again(*arguments: Any) -> bytes:
            assert repack is not None
            return repack(*arguments) + wait

        (*lines, confirmed), sent = super().converse(
            packed + wait,
            timeout_seconds,
            now,
            attempts,
            partial(Wire.ask_lines, count=count + 1),
            None if repack is None else pack_again,
            arguments,
        )
        if isinstance(confirmed, Exception):
            raise self.refusal(confirmed) from confirmed
        replicas = int(confirmed[1:])
        prefixes = (*_GRANTS, b"+released") if packed.startswith(self._closing) else _GRANTS
        if replicas < self._min_replicas and _any_starts_with(lines, prefixes):
            error = BackendUnavailableError(
                f"{replicas} of the {self._min_replicas} replicas that min_replicas asks for have "
                f"confirmed what {self._connector.where} has written"
            )
            error.record_attempt(sent=True, asked_at=now)
            raise error
        return (lines[0] if talk is None else lines), sent


def _script_calls(talk: Callable[[Wire, bytes], object] | None) -> int:
    """Return how many replies of one line ``talk`` reads, or 0 if it reads any other reply."""
    if talk is None:
        return 1
    count: int = talk.keywords.get("count", 0) if isinstance(talk, partial) else 0
    return count


def _any_starts_with(lines: list[LineReply], prefixes: tuple[bytes, ...]) -> bool:
    # This is a list, because Python drops the exception of a signal handler that runs while an
    # unfinished generator is freed.
    return bool([line for line in lines if isinstance(line, bytes) and line.startswith(prefixes)])
