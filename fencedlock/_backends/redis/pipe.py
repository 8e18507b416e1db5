"""The pipelined connection that all tasks of one event loop share."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import Context
from typing import Any, TypeAlias

from fencedlock._backends.redis.connections import (
    PROBE_SECONDS,
    STALE_SECONDS,
    Connections,
)
from fencedlock._backends.redis.scripts import lacks_script, with_text
from fencedlock._backends.redis.wire import NOT_NOW, SIGNS, LineReply, Wire, as_lines
from fencedlock._errors import BackendUnavailableError, FencedLockError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import raised_by_handler

OnReply: TypeAlias = Callable[[LineReply, int], object]
"""Receives the reply, and how often the question was sent.

The reply is a line with its sign and its line end, an exception of the client package that the
server has answered, or one of ours if there was no answer.
"""


_NEVER = float("inf")


_CHUNK_BYTES = 1 << 16


_MAX_UNREAD_BYTES = 1 << 17


class GarbledError(ValueError):
    """What came is no answer of a Redis server."""


class Request:
    """A packed command, and who is told of the reply. ``seconds`` is how long it may take.

    ``make`` packs the command. It is called again for a connection that was opened meanwhile,
    because that may lead to another server, which has to be told of higher floors. Without
    ``on_reply``, the reply and how often the command was sent are the result of :attr:`future`.
    """

    __slots__ = (
        "asked_at",
        "future",
        "give_up_at",
        "intercept",
        "make",
        "on_reply",
        "sent",
        "with_text",
    )

    def __init__(
        self,
        make: Callable[[], bytes],
        asked_at: float,
        seconds: float,
        *,
        on_reply: OnReply | None = None,
        future: asyncio.Future[tuple[LineReply, int]] | None = None,
        intercept: Callable[[Request, bytes], bool] | None = None,
    ) -> None:
        self.make: Callable[[], bytes] = make
        self.asked_at: float = asked_at
        self.give_up_at: float = asked_at + seconds
        self.on_reply: OnReply | None = on_reply
        self.future: asyncio.Future[tuple[LineReply, int]] | None = future
        self.sent: int = 0
        self.with_text: bool = False
        """True if the server has not loaded the script, so that its text has to be sent."""
        self.intercept: Callable[[Request, bytes], bool] | None = intercept
        """Receives a reply that is a line. Returns True if it ends the future later."""

    @property
    def is_open(self) -> bool:
        """True until somebody was told something, or while somebody waits for the future."""
        return self.on_reply is not None or (self.future is not None and not self.future.done())

    def deliver(self, reply: LineReply) -> None:
        """Give the reply to whom it is for, unless it came too late."""
        future = self.future
        if future is None:
            on_reply = self.on_reply
            self.on_reply = None
            if on_reply is not None:
                on_reply(reply, self.sent)
        elif not future.done():
            if type(reply) is bytes:
                if self.intercept is None or not self.intercept(self, reply):
                    future.set_result((reply, self.sent))
            elif not future.get_loop().is_closed():
                if isinstance(reply, FencedLockError):
                    future.set_exception(reply)
                else:
                    future.set_result((reply, self.sent))


def _closed_error() -> BackendUnavailableError:
    return BackendUnavailableError("the event loop's connection to the lock server was closed")


class Pipe:
    """One connection, which one event loop reads and writes.

    Questions are sent when they are asked, and answers come in the same order. A thread opens the
    connection when it is needed. If it breaks, what was not answered is sent again once, because
    everything that the library sends may be repeated, and the server may have closed a connection
    that was idle.

    A signal handler may raise at any place, and asyncio goes on after that. Then a question may
    have been recorded and not sent, or its answer read and not told, and each later answer would be
    taken for that to the question before. So the connection ends, and each question stays in one of
    the queues until somebody was told.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connections: Connections,
        threads: Executor,
        silence_seconds: float,
    ) -> None:
        self._loop = loop
        self._connections = connections
        self._threads = threads
        self._silence_seconds = silence_seconds
        """The time without an answer after which the connection is given up."""
        self._wire: Wire | None = None
        self._sock: Any = None
        self._descriptor = -1
        self._pending: Callable[[], int] | None = None
        self._opening: Future[Wire] | None = None
        """The connection that a thread is opening, until the loop has taken it."""
        self._in_flight: deque[Request] = deque()
        """The questions that were sent on the present connection, and not answered yet."""
        self._backlog: deque[Request] = deque()
        """The questions that are to be sent once the connection is open."""
        self._unread = b""
        self._unsent = bytearray()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = _NEVER
        self._alive_at = 0.0
        """When the connection was opened, or its last answered question asked, in local time."""
        self._probe_until = _NEVER
        """The local time by which a question on a connection that was idle has to be answered."""
        self._closed = False

    def ask(self, request: Request) -> None:
        """Send the command of a question, which is told of the reply within its time."""
        if self._closed:
            self._fail(deque([request]), _closed_error())
            return
        if request.give_up_at < self._timer_at:
            self._wake_by(request.give_up_at, request.asked_at)
        if self._wire is None:
            self._backlog.append(request)
            self._open()
            return
        if not self._in_flight and request.asked_at - self._alive_at > STALE_SECONDS:
            # Something on the way may have forgotten the connection.
            self._probe_until = request.asked_at + PROBE_SECONDS
            if self._probe_until < self._timer_at:
                self._wake_by(self._probe_until, request.asked_at)
        self._send(request)

    @property
    def busy(self) -> bool:
        """True while there are questions without an answer."""
        return bool(self._in_flight or self._backlog)

    def close(self, *, in_loop: bool = True) -> None:
        """Close the connection. What was not answered fails."""
        self._closed = True
        if in_loop and self._timer is not None:
            self._timer.cancel()
        self._leave(in_loop=in_loop)
        if self._opening is not None:  # the loop may end before it hears of that connection
            self._opening.add_done_callback(self._drop_unused)
        self._fail(self._in_flight, _closed_error())
        self._fail(self._backlog, _closed_error())

    # --- writing

    def _send(self, request: Request) -> None:
        try:
            self._in_flight.append(request)
            packed = with_text(request.make()) if request.with_text else request.make()
            request.sent += 1
            if self._unsent:
                self._unsent += packed
                return
            try:
                size = self._sock.send(packed)
            except NOT_NOW:
                size = 0
            if size < len(packed):
                self._unsent += packed[size:]
                self._loop.add_writer(self._descriptor, self._flush, self._wire)
        except BaseException as error:
            if not isinstance(error, OSError) or raised_by_handler(error):
                self._cut(self._wire, error)
                raise
            self._loop.call_soon(self._cut, self._wire, error)

    def _flush(self, wire: Wire | None) -> None:
        if wire is not self._wire:
            return
        try:
            while self._unsent:
                del self._unsent[: self._sock.send(self._unsent)]
            self._loop.remove_writer(self._descriptor)
        except NOT_NOW:
            return
        except BaseException as error:
            self._cut(wire, error)
            if not isinstance(error, OSError) or raised_by_handler(error):
                raise

    # --- reading

    def _read(self) -> None:
        wire = self._wire
        try:
            data = self._sock.recv(_CHUNK_BYTES)
            while self._pending is not None and self._pending():
                data += self._sock.recv(_CHUNK_BYTES)  # TLS has read more than the selector sees
            if not data:
                raise ConnectionResetError("Connection closed by server.")
            self._probe_until = _NEVER
            in_flight = self._in_flight
            # This is one answer, as in most reads.
            if (
                not self._unread
                and in_flight
                and data[:1] in SIGNS
                and data[-2:] == b"\r\n"
                and data.find(b"\n") == len(data) - 1
            ):
                request = in_flight[0]
                self._alive_at = request.asked_at
                request.deliver(data)
                if in_flight and in_flight[0] is request:  # unless all were ended meanwhile
                    in_flight.popleft()
            else:
                self._parse(wire, data)
        except NOT_NOW:
            return
        except BaseException as error:
            self._cut(wire, error)
            if not isinstance(error, (OSError, GarbledError)) or raised_by_handler(error):
                raise

    def _parse(self, wire: Wire | None, data: bytes) -> None:
        assert wire is not None
        *lines, self._unread = as_lines(self._unread + data).split(b"\r\n")
        if len(self._unread) > _MAX_UNREAD_BYTES:
            raise GarbledError("a line without an end")
        for line in lines:
            if not self._in_flight:
                raise GarbledError(f"a reply without a request: {line!r:.200}")
            try:
                reply = wire.reply(line)
            except ValueError as error:
                raise GarbledError(*error.args) from error
            request = self._in_flight[0]
            self._alive_at = request.asked_at
            if request.is_open and not request.with_text and lacks_script(reply):
                request.with_text = True
                request.sent -= 1
                self._send(request)
            else:
                request.deliver(reply)
            if wire is not self._wire:
                return
            self._in_flight.popleft()

    # --- the connection

    def _open(self) -> None:
        if self._opening is not None or self._closed:
            return
        seconds = max(request.give_up_at for request in self._backlog) - now_seconds()
        try:
            self._opening = self._threads.submit(self._connections.take_new, seconds)
        except RuntimeError as error:  # the interpreter ends
            self._fail(self._backlog, BackendUnavailableError(f"no thread can be started: {error}"))
            return
        # The connection must not keep the context variables of the task that needs it first.
        asyncio.wrap_future(self._opening, loop=self._loop).add_done_callback(
            self._opened, context=Context()
        )

    def _drop_unused(self, opened: Future[Wire]) -> None:
        if not opened.cancelled() and opened.exception() is None:
            self._connections.drop(opened.result())

    def _opened(self, opened: asyncio.Future[Wire]) -> None:
        self._opening = None
        if opened.cancelled():
            return
        error = opened.exception()
        if self._closed:
            return
        if error is not None:
            self._fail(self._backlog, error)
            return
        wire = opened.result()
        try:
            wire.sock.setblocking(False)
            self._loop.add_reader(wire.sock.fileno(), self._read)
        except (OSError, ValueError) as failure:  # it was ended meanwhile
            self._connections.drop(wire)
            self._fail(self._backlog, self._connections.refusal(failure))
            return
        self._requeue()
        descriptor = wire.sock.fileno()
        self._wire = wire
        self._sock = wire.sock
        self._descriptor = descriptor
        self._pending = getattr(wire.sock, "pending", None)
        self._alive_at = now_seconds()
        while self._backlog:
            if self._backlog[0].is_open:
                self._send(self._backlog[0])
            self._backlog.popleft()

    def _cut(self, wire: Wire | None, error: BaseException) -> None:
        """Give the connection up after this error. Send its questions again, but only once."""
        if wire is None or wire is not self._wire:
            return
        self._leave(in_loop=True)
        garbled = isinstance(error, GarbledError)
        if not isinstance(error, (GarbledError, OSError)):  # it is for somebody else
            error = ConnectionAbortedError("an exception came while the connection was in use")
        refusal = self._connections.refusal(error)
        now = now_seconds()
        is_left = self._connections.is_left(wire)
        for request in list(self._in_flight):
            if is_left:
                request.sent = 0  # what was sent to the master of before does not count
            if garbled or request.sent > 1 or now >= request.give_up_at:
                self._fail(deque([request]), refusal)
        self._requeue()
        if self._backlog:
            self._open()

    def _requeue(self) -> None:
        """Have the questions sent again whose connection is gone."""
        while self._in_flight:
            if self._in_flight[-1].is_open:
                self._backlog.appendleft(self._in_flight[-1])
            self._in_flight.pop()

    def _leave(self, *, in_loop: bool) -> None:
        wire = self._wire
        if wire is not None and in_loop:
            self._loop.remove_reader(self._descriptor)
            self._loop.remove_writer(self._descriptor)
        unsent = bytearray()
        self._wire = None
        self._sock = None
        self._unsent = unsent
        self._unread = b""
        self._probe_until = _NEVER
        if wire is not None:
            self._connections.drop(wire)

    @staticmethod
    def _fail(requests: deque[Request], error: BaseException) -> None:
        """Tell of this error who has asked these questions, and remove them."""
        while requests:
            request = requests[0]
            if isinstance(error, BackendUnavailableError):
                # An error of one call must not be changed by another one.
                own = BackendUnavailableError(*error.args)
                own.__cause__ = error.__cause__
                own.record_attempt(sent=request.sent > 0, asked_at=request.asked_at)
                request.deliver(own)
            elif isinstance(error, FencedLockError):
                request.deliver(error)
            else:
                request.deliver(BackendUnavailableError(f"no connection: {error!r}"))
            if requests and requests[0] is request:
                requests.popleft()

    # --- time limits

    def _wake_by(self, at: float, now: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(at - now, self._check_timeouts)

    def _check_timeouts(self) -> None:
        """Fail the questions whose time is over, and end a connection that has become silent."""
        self._timer = None
        self._timer_at = _NEVER
        if self._wire is not None:
            self._read()  # the loop may have been busy while the answers came
        now = now_seconds()
        next_at = self._probe_until
        late: deque[Request] = deque()
        for request in (*self._in_flight, *self._backlog):
            if not request.is_open:
                continue
            if request.give_up_at <= now:
                late.append(request)
            else:
                next_at = min(next_at, request.give_up_at)
        silent = TimeoutError("no reply in time")
        if late:
            self._backlog = deque(each for each in self._backlog if each.give_up_at > now)
            self._fail(late, self._connections.refusal(silent))
        oldest = self._in_flight[0].asked_at if self._in_flight else _NEVER
        if now >= self._probe_until or now - oldest >= self._silence_seconds:
            next_at = now
            self._cut(self._wire, silent)
        if next_at < self._timer_at and self.busy:
            self._wake_by(next_at, now)
