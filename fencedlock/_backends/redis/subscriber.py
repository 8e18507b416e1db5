"""The inbox: a client's pub/sub channel, which is notified when a lock is handed over."""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING

from fencedlock._backends.redis.connections import Connections
from fencedlock._backends.redis.scripts import pack
from fencedlock._backends.redis.wire import NOT_NOW, Poll, Wire, limit_waiting, make_poll
from fencedlock._core.backend import Listener
from fencedlock._core.shared_locks import Allocation
from fencedlock._errors import BackendError, BackendUnavailableError
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import (
    Event,
    is_owned,
    make_mutex,
    raise_if_handlers,
    raised_by_handler,
)
from fencedlock._platform.threads import Worker
from fencedlock._platform.wakeup import Wakeup

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

logger: logging.Logger = logging.getLogger("fencedlock")

_CHUNK_BYTES = 4096
_MAX_UNREAD_BYTES = 65536
_ALLOCATION = re.compile(rb"\d{1,16}(,\d{1,10})+")
_MESSAGE = re.compile(rb"\*3\r\n\$7\r\nmessage\r\n\$\d+\r\n[^\r]*\r\n\$\d+\r\n([^\r]*)\r\n")
"""Matches a whole message, and captures its content. redis-py's reader costs more than the rest of
a hand-off.
"""
_MESSAGE_LINES = 8
"""The number of parts of one message: its lines, and the empty rest after the last line end."""

SILENCE_SECONDS = 5.0
"""The time of silence after which the server is asked whether it still lives. After the same time
without an answer, the connection is opened anew.
"""

MAX_PAUSE_SECONDS = 1.0
"""The longest pause between two attempts to open the connection anew."""

STEADY_SECONDS = 1.0
"""The time for which a connection has to last. One that was cut sooner counts as one more attempt
when the next pause is chosen.
"""

_MAX_TOKEN_DIGITS = 16

REFUSED_PAUSE_SECONDS = 30.0
"""The pause between two attempts if the server refuses, because a permission is missing."""


class Subscriber:
    """One pub/sub connection. One of the threads that sleep for a grant reads it, for all of them.

    So a notification wakes the thread that it is for without another thread in between, which would
    take as long as the way from the server. When the reader leaves, another sleeping thread becomes
    the reader. A thread of the subscriber's own opens the connection, keeps it open, and reads it
    while no thread sleeps.

    Every notification is ``claim token abandoned``. The message ``client/owner look`` asks a waiter
    to ask the server again. Messages between a cut and the reconnection are lost, so the listener
    is told of the reconnection, and its waiters send a beat at once.
    """

    def __init__(
        self,
        connections: Connections,
        channel: str,
        timeout_seconds: float,
        may_be_issued: Callable[[int], bool],
    ) -> None:
        self._connections = connections
        self._channel = channel
        self._timeout_seconds = timeout_seconds
        self._may_be_issued = may_be_issued
        self._listener: Listener | None = None
        self._worker = Worker(self._run, "fencedlock-inbox")
        self._tried = Event()
        """Set once the connection was opened, or could not be opened."""
        self._worker_wakeup = Wakeup()
        self._closed = False
        self._warned = False
        self._wire: Wire | None = None
        self._opened_at = 0.0
        self._stream: _Stream | None = None
        """The incoming messages, or None while the connection is not open."""
        self._doubted = False
        """True if the subscriber may be connected to another server than the calls."""
        # It is reentrant, because a signal handler or a destructor may sleep for a claim, too,
        # while its thread has the mutex.
        self._turn = make_mutex(released_in_waits=False)
        """The thread that has this mutex reads."""
        self._reader: Wakeup | None = None
        self._loop: AbstractEventLoop | None = None
        """The event loop that reads, None if threads do."""
        self._sleepers: dict[Wakeup, None] = {}
        """The wakeups of the threads that sleep, including the reader."""

    @property
    def is_open(self) -> bool:
        """True while notifications can come in."""
        return self._stream is not None

    def open(self, listener: Listener, timeout_seconds: float) -> None:
        """Have the connection opened, and wait for that until the timeout.

        Does nothing if this was done before. If the connection can't be opened, waiters ask the
        server by themselves, and more often. So a server or a proxy without pub/sub costs only
        latency.
        """
        if self._tried.is_set() or self._closed:
            return
        self._listener = listener
        try:
            self._worker.start()
        except RuntimeError as error:  # the interpreter ends, so there will be no notifications
            raise_if_handlers(error)
            self._tried.set()
        self._tried.wait(timeout_seconds)

    def read_in(self, loop: AbstractEventLoop) -> None:
        """Have this event loop read, in place of threads. Called before :meth:`open`."""
        self._loop = loop

    def leave_loop(self) -> None:
        """Have the event loop read no more. Called in its thread, before :meth:`close`."""
        stream = self._stream
        self._closed = True
        if stream is not None and self._loop is not None and not self._loop.is_closed():
            self._loop.remove_reader(stream.descriptor)

    def _begin_in_loop(self, loop: AbstractEventLoop, stream: _Stream) -> None:
        if self._stream is stream and not self._closed:
            loop.add_reader(stream.descriptor, self._read_in_loop, loop, stream)

    def _end_if_silent(self, stream: _Stream) -> None:
        # Only the loop uses the connection, because TLS does not stand two threads.
        if self._stream is stream and not self._closed:
            stream.end_if_silent(now_seconds())

    def _read_in_loop(self, loop: AbstractEventLoop, stream: _Stream) -> None:
        stream.read_ready()
        if stream.cut:
            loop.remove_reader(stream.descriptor)
            self._drop_stream(stream)

    def close(self, timeout_seconds: float) -> None:
        """Close the connection, and wait for the subscriber's thread until the timeout."""
        self._closed = True
        self._worker_wakeup.wake()
        stream = self._stream
        if stream is not None:
            stream.wake()
        if self._worker.wait(timeout_seconds):
            self._disconnect()

    def hang_up(self) -> None:
        """End the connection. It is opened anew, to wherever the server's name leads by then."""
        stream = self._stream
        if stream is not None:
            stream.hang_up()

    def doubt(self) -> None:
        """Check that notifications come from the server of the calls, which may have changed."""
        if self._stream is not None:
            self._doubted = True
            self._worker_wakeup.wake()

    def forget(self) -> None:
        """In a forked child, close the sockets that wake the reader.

        :meth:`Connections.forget` closes the copy of the connection. Otherwise the server would
        count a killed parent as listening.
        """
        if self._stream is not None:
            self._stream.close()

    def wait(self, wakeup: Wakeup, timeout_seconds: float) -> None:
        """Sleep until the wakeup is set or until the timeout.

        Meanwhile, read for all sleeping threads if no other thread does.
        """
        until = now_seconds() + timeout_seconds
        inside = is_owned(self._turn)
        try:
            self._sleepers[wakeup] = None
            while not wakeup.woken and (left := until - now_seconds()) > 0:
                stream = self._stream
                if stream is None or not self._turn.acquire(False):
                    wakeup.sleep(left)
                    continue
                try:
                    self._reader = wakeup
                    stream.read_until(wakeup, until)
                finally:
                    self._reader = None
                    self._turn.release()
                if stream.cut:
                    self._drop_stream(stream)
        finally:
            self._sleepers.pop(wakeup, None)  # first, so that no Ctrl-C can come before it
            while not inside and is_owned(self._turn):
                self._turn.release()  # Ctrl-C came between the acquisition and its try
            wakeup.consume()
            if inside and self._stream is not None:
                self._stream.wake()  # the reader that this has interrupted may have been woken
            if self._sleepers:
                self._pass_turn()

    def _pass_turn(self) -> None:
        """Wake a sleeping thread so that it reads, if there is no reader.

        Every thread that may leave others without a reader calls this.
        """
        if self._reader is None and self._stream is not None:
            for wakeup in self._sleepers.copy():
                wakeup.nudge()
                return

    def _drop_stream(self, stream: _Stream) -> None:
        """Drop a stream that is cut, and have the connection opened anew."""
        stream.close()
        if self._stream is stream:
            self._stream = None
            self._worker_wakeup.wake()

    # --- the subscriber's own thread

    def _run(self) -> None:
        pause = 0.0
        while not self._closed:
            stream = self._stream
            if stream is None:
                if self._wire is not None and now_seconds() >= self._opened_at + STEADY_SECONDS:
                    pause = 0.0
                self._disconnect()
                if pause:
                    self._worker_wakeup.wait(pause)
                if not self._closed:
                    pause = self._reconnect(pause)
                continue
            self._supervise(stream)
            if stream.cut:
                continue
            if self._doubted:
                self._doubted = False
                self._leave_if_elsewhere(stream)
                continue
            self._worker_wakeup.wait(SILENCE_SECONDS)
        self._disconnect()

    def _supervise(self, stream: _Stream) -> None:
        """Read what is there if no thread reads. If a loop reads, check that something comes in."""
        if self._loop is not None:
            try:
                self._loop.call_soon_threadsafe(self._end_if_silent, stream)
            except RuntimeError:
                pass  # the loop was closed
            if stream.cut:
                self._worker_wakeup.wait(MAX_PAUSE_SECONDS)  # until the loop has let go
        elif self._turn.acquire(blocking=False):
            try:
                stream.read_until(self._worker_wakeup, now_seconds(), to_the_end=True)
            except Exception:
                logger.exception("unexpected error in the subscriber, which goes on")
            finally:
                self._turn.release()
            if stream.cut:
                self._drop_stream(stream)
            else:
                self._pass_turn()

    def _reconnect(self, pause: float) -> float:
        """Connect. Return how long to pause before the next attempt, if one is needed soon."""
        listener = self._listener
        assert listener is not None
        try:
            self._subscribe(listener)
            self._pass_turn()
            listener.reconnected()
        except BackendUnavailableError as error:
            logger.debug("the subscriber could not be opened: %s", error)
        except BackendError as error:
            self._warn(error)
            return REFUSED_PAUSE_SECONDS
        except Exception:
            logger.exception("unexpected error in the subscriber, which goes on")
        finally:
            self._tried.set()
        return min(MAX_PAUSE_SECONDS, 2 * pause + 0.01)

    def _subscribe(self, listener: Listener) -> None:
        wire = self._wire = self._connections.take_new(self._timeout_seconds)
        self._opened_at = now_seconds()
        try:
            wire.limit(self._timeout_seconds)
            wire.ask(pack("SUBSCRIBE", self._channel))
            stream = _Stream(wire.sock, listener, self._may_be_issued)
            self._stream = stream
            if self._loop is not None:
                stream.use_in_loop()
                self._loop.call_soon_threadsafe(self._begin_in_loop, self._loop, stream)
        except Exception as error:
            raise self._connections.refusal(error) from error

    def _leave_if_elsewhere(self, stream: _Stream) -> None:
        """Drop the connection if the server to which calls go does not know of it.

        Notifications from another server tell of grants that this one has not made.
        """
        try:
            _, listeners = self._connections.ask(
                pack("PUBSUB", "NUMSUB", self._channel), self._timeout_seconds
            )
        except BackendUnavailableError:
            self._doubted = True
            self._worker_wakeup.wait(MAX_PAUSE_SECONDS)
            return
        except (BackendError, TypeError, ValueError):
            return  # without this permission, the scripts can't look either, and always notify
        if listeners == 0 and self._stream is stream:
            logger.debug("the subscriber was at another server than the calls, and is opened anew")
            stream.hang_up()
            if self._loop is None:  # otherwise the loop finds out, and lets go
                self._drop_stream(stream)

    def _disconnect(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None
        if self._wire is not None:
            self._connections.drop(self._wire)
            self._wire = None

    def _warn(self, error: BackendError) -> None:
        if not self._warned:
            self._warned = True
            logger.warning(
                "notifications can't be heard, so a hand-off takes up to half a second "
                "instead of milliseconds. The user needs the permissions +subscribe and &%s*: %s",
                self._channel.rpartition(":")[0] + ":",
                error,
            )


class _Stream:
    """The incoming messages of one connection. One thread at a time reads them."""

    def __init__(
        self, sock: socket.socket, listener: Listener, may_be_issued: Callable[[int], bool]
    ) -> None:
        self.cut: bool = False
        """True once no more messages come in."""
        self._sock = sock
        self._in_loop = False
        self.descriptor: int = sock.fileno()
        """The number by which a selector knows the connection."""
        self._pending: Callable[[], int] | None = getattr(sock, "pending", None)
        self._listener = listener
        self._may_be_issued = may_be_issued
        self._unread = b""
        self._silent_at = now_seconds() + SILENCE_SECONDS
        """The local time until which something has to come in. If nothing does, the server is asked
        whether it lives, or counts as dead if it was asked already.
        """
        self._pinged = False
        self._wake_writer, self._wake_reader = socket.socketpair()
        self._wake_writer.setblocking(False)
        self._poll: Poll | None = None
        limit_waiting(sock, SILENCE_SECONDS)

    def read_until(self, wakeup: Wakeup, until: float, *, to_the_end: bool = False) -> None:
        """Read until the wakeup is set or until this local time. Look at least once.

        With ``to_the_end``, go on while there is more. What nobody reads stays in the memory of the
        server, and a node of a cluster also sends the messages of other nodes.

        Sets :attr:`cut` when the connection has ended.
        """
        try:
            while not self.cut:
                wakeup.begin_poll(self.wake)
                seconds = 0.0 if wakeup.woken else min(until, self._silent_at) - now_seconds()
                # A poll object that is in use can't be used by a nested call.
                poll = self._poll or make_poll(self.descriptor, self._wake_reader)
                self._poll = None
                ready = poll.poll(1000 * max(0.0, seconds))
                self._poll = poll
                wakeup.end_poll()
                for descriptor, _ in ready:
                    if descriptor == self.descriptor:
                        self._receive()
                    else:
                        self._wake_reader.recv(_CHUNK_BYTES)
                if wakeup.woken:
                    return
                now = now_seconds()
                if now >= self._silent_at:
                    self._ping_or_give_up(now)
                if now >= until and not (to_the_end and ready):
                    return
        except (OSError, ValueError) as error:
            if raised_by_handler(error) is not None:
                raise
            logger.debug("the subscriber was cut: %s", error)
            self.cut = True
        finally:
            wakeup.end_poll()

    def use_in_loop(self) -> None:
        """Let no read or write on the connection wait, because an event loop reads it."""
        self._in_loop = True
        self._sock.setblocking(False)

    def read_ready(self) -> None:
        """Read what is there, in an event loop. Sets :attr:`cut` when the connection has ended."""
        try:
            self._receive()
        except NOT_NOW:
            pass
        except (OSError, ValueError) as error:
            logger.debug("the subscriber was cut: %s", error)
            self.cut = True

    def end_if_silent(self, now: float) -> None:
        """Ask a server that has been silent whether it lives, and hang up if it was asked before.

        The reader learns of that.
        """
        if now >= self._silent_at:
            try:
                self._ping_or_give_up(now)
            except OSError as error:
                logger.debug("the subscriber was cut: %s", error)
                self.cut = True
            if self.cut:
                self.hang_up()

    def close(self) -> None:
        """Close the sockets that wake the reader, because nobody reads the stream any more."""
        self._wake_writer.close()
        self._wake_reader.close()

    def hang_up(self) -> None:
        """End the connection. Its reader learns of that at once."""
        try:
            self._sock.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # the connection has ended already
        self.cut = True
        self.wake()

    def wake(self) -> None:
        """End the poll of the reader, because its wakeup has been set."""
        try:
            self._wake_writer.send(b".")
        except OSError:
            pass  # the reader will be woken anyway, or is not there any more

    def _ping_or_give_up(self, now: float) -> None:
        if self._pinged:
            self.cut = True
        else:
            self._pinged = True
            self._silent_at = now + SILENCE_SECONDS
            self._sock.sendall(pack("PING"))

    def _receive(self) -> None:
        try:
            received = self._sock.recv(_CHUNK_BYTES)
            if self._pending is not None:
                while self._pending():  # TLS has read more than poll can see
                    received += self._sock.recv(_CHUNK_BYTES)
            if not received:
                self.cut = True
            self._silent_at = now_seconds() + SILENCE_SECONDS
            self._pinged = False
            self._read(received)
        except BaseException as error:
            if not (self._in_loop and isinstance(error, NOT_NOW)):
                self.cut = True  # what was received may be lost, so all waiters have to ask again
            raise

    def _read(self, received: bytes) -> None:
        if not self._unread:
            lines = received.split(b"\r\n")
            # This is one message, as in most hand-offs.
            if len(lines) == _MESSAGE_LINES and lines[2] == b"message" and not lines[-1]:
                self._deliver(lines[-2])
                return
        unread = self._unread + received
        end = 0
        for message in _MESSAGE.finditer(unread):
            self._deliver(message[1])
            end = message.end()
        self._unread = unread[max(end, len(unread) - _MAX_UNREAD_BYTES) :]

    def _deliver(self, message: bytes) -> None:
        words = message.split(b" ")
        has_allocation = len(words) == 4 and _ALLOCATION.fullmatch(words[3])
        allocation = Allocation.read(words.pop().decode()) if has_allocation else None
        if len(words) == 3 and words[1].isdigit() and len(words[1]) <= _MAX_TOKEN_DIGITS:
            claim_id = words[0].decode(errors="replace")
            token = int(words[1])
            if self._may_be_issued(token):
                self._listener.notify(claim_id, token, words[2] == b"1", allocation)
            else:
                # The floor may have been raised, so the waiter asks the server.
                self._listener.request_poll(claim_id)
        elif len(words) == 2 and words[1] == b"look":
            self._listener.request_poll(words[0].decode(errors="replace"))
        else:
            logger.warning(
                "ignored a message on the subscriber's channel that is not a notification: %r",
                message[:100],
            )
