"""The subscriber, which receives the notifications of hand-offs on a client's pub/sub channel.

When a lock is released, the script grants it to the next waiter and publishes a notification on the
channel of that waiter's client. Pub/sub loses messages while a connection is down, so notifications
only make a hand-off faster: waiters also poll the server. A connection on which nothing has arrived
for :data:`SILENCE_SECONDS` is called *silent*, and is checked with ``PING``.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from fencedlock._backends.redis.connections import Connections
from fencedlock._backends.redis.scripts import pack
from fencedlock._backends.redis.wire import NOT_NOW, Wire
from fencedlock._core.backend import Listener
from fencedlock._core.failures import is_final
from fencedlock._core.shared_locks import Allocation
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import (
    Event,
    is_owned,
    make_mutex,
    raise_if_handlers,
    raised_by_handler,
)
from fencedlock._platform.log import logger
from fencedlock._platform.readiness import Readiness
from fencedlock._platform.restarts import restart_after_errors
from fencedlock._platform.sockets import Poll, make_poll, poll_within
from fencedlock._platform.threads import Worker
from fencedlock._platform.wakeup import Wakeup
from fencedlock.errors import BackendError, BackendUnavailableError

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

_CHUNK_BYTES = 16384
"""The largest TLS record. A smaller read could leave decrypted data, which a poll does not see."""
_MAX_UNREAD_BYTES = 65536
_ALLOCATION = re.compile(rb"\d{1,16}(,\d{1,10})+")
_MESSAGE = re.compile(rb"\*3\r\n\$7\r\nmessage\r\n\$\d+\r\n[^\r]*\r\n\$\d+\r\n([^\r]*)\r\n")
"""Matches a complete pub/sub message, and captures its payload.

redis-py's parser would cost more than the rest of a hand-off.
"""
_MESSAGE_LINES = 8
"""The number of parts of a message that is split at line ends, including the empty last part."""

SILENCE_SECONDS = 5.0
"""The time without incoming data after which the subscriber sends ``PING``.

If nothing arrives within the same time again, the subscriber reconnects.
"""

MAX_PAUSE_SECONDS = 1.0
"""The longest pause between two attempts to reconnect."""

STEADY_SECONDS = 1.0
"""How long a connection must last to reset the backoff between attempts to reconnect."""

_MAX_TOKEN_DIGITS = 16

REFUSED_PAUSE_SECONDS = 30.0
"""The pause between two attempts if the server refuses because a permission is missing."""


class Subscriber:
    """One pub/sub connection, which one of the waiting threads reads on behalf of all of them.

    A notification can thus wake its thread directly. Going through a background thread would take
    as long as the trip from the server. When the reader stops waiting, another waiting thread
    becomes the reader. The subscriber's worker thread opens the connection, keeps it alive, and
    reads it while no thread waits. The subscriber of an event loop is read by that loop instead.

    A notification has the form ``claim token abandoned``. The message ``client/owner look`` asks a
    waiter to poll the server. Messages are lost while the connection is down, so the listener is
    notified of each reconnection, and its waiters then send a keepalive at once.

    A thread must hold the reentrant mutex ``_turn`` to read the stream. An event loop is the only
    reader of its stream, and does not take the mutex. The writers are:

    - ``_reader``: the waiting thread that holds ``_turn``. No other field is guarded by a mutex.
    - ``_stream``: only the worker stores a stream. Whoever finds it broken or closes it clears it.
    - ``_wire``, ``_opened_at``: the worker. :meth:`close` also clears ``_wire``, once the worker
      has ended.
    - ``_sleepers``: each waiting thread adds and removes its own entry.
    - ``_doubted``: set by any thread, cleared by the worker.
    - ``_closed``: set by any thread, never cleared.
    - ``_loop`` and ``_readiness``: :meth:`read_in`, before the worker starts.
    - ``_listener``: :meth:`open`, before it starts the worker.
    """

    def __init__(
        self,
        connections: Connections,
        channel: str,
        timeout_seconds: float,
        may_be_issued: Callable[[int], bool],
        on_refused: Callable[[BackendError], object],
    ) -> None:
        self._on_refused = on_refused
        self._connections = connections
        self._channel = channel
        self._timeout_seconds = timeout_seconds
        self._may_be_issued = may_be_issued
        self._listener: Listener | None = None
        self._worker = Worker(self._run, "fencedlock-subscriber")
        self._tried = Event()
        """Set once the first attempt to connect has ended, whether or not it succeeded."""
        self._worker_wakeup = Wakeup()
        self._closed = False
        self._wire: Wire | None = None
        self._opened_at = 0.0
        self._stream: _Stream | None = None
        """The incoming messages, or None while the connection is not open."""
        self._doubted = False
        """True if the subscriber may be connected to a different server than the pool."""
        # Interrupts: reentrant. The reader's thread may begin to wait for another claim.
        self._turn = make_mutex(released_in_waits=False)
        """The thread that holds this mutex is the reader."""
        self._reader: Wakeup | None = None
        self._loop: AbstractEventLoop | None = None
        """The event loop that reads the connection, or None if threads read it."""
        self._readiness: Readiness
        """Calls the loop when the connection is readable. It exists only with ``_loop``."""
        self._sleepers: dict[Wakeup, None] = {}
        """The wakeups of all waiting threads, including the reader."""

    @property
    def is_open(self) -> bool:
        """True while notifications can arrive."""
        return self._stream is not None

    def open(self, listener: Listener, timeout_seconds: float) -> None:
        """Start the worker, and wait up to the timeout for its first attempt to connect.

        Later calls do nothing. If the connection can't be opened, waiters poll the server more
        often instead. A server or proxy without pub/sub therefore only adds latency.
        """
        if self._tried.is_set() or self._closed:
            return
        self._listener = listener
        try:
            self._worker.start()
        except RuntimeError as error:  # The interpreter is shutting down.
            raise_if_handlers(error)
            self._tried.set()
        self._tried.wait(timeout_seconds)

    def read_in(self, loop: AbstractEventLoop) -> None:
        """Let this event loop read instead of threads. Call it before :meth:`open`."""
        if self._loop is None:
            self._readiness = Readiness(loop)
            self._loop = loop

    def leave_loop(self) -> None:
        """Stop reading in the event loop. Call it in the loop's thread, before :meth:`close`."""
        stream = self._stream
        self._closed = True
        if stream is not None and self._loop is not None and not self._loop.is_closed():
            self._readiness.remove_reader(stream.descriptor)

    def _begin_in_loop(self, stream: _Stream) -> None:
        if self._stream is stream and not self._closed:
            self._readiness.add_reader(stream.descriptor, partial(self._read_in_loop, stream))

    def _end_if_silent(self, stream: _Stream) -> None:
        # This runs in the loop, because a TLS socket must not be used by two threads.
        if self._stream is stream and not self._closed:
            stream.end_if_silent(now_seconds())
            # On Windows, a socket does not become readable when this side shuts it down.
            self._drop_in_loop_if_cut(stream)

    def _read_in_loop(self, stream: _Stream) -> None:
        stream.read_ready()
        self._drop_in_loop_if_cut(stream)

    def _drop_in_loop_if_cut(self, stream: _Stream) -> None:
        if stream.cut:
            self._readiness.remove_reader(stream.descriptor)
            self._drop_stream(stream)

    def close(self, timeout_seconds: float) -> None:
        """Close the connection, and wait up to the timeout for the worker to end."""
        self._closed = True
        self._worker_wakeup.wake()
        stream = self._stream
        if stream is not None:
            stream.wake()
        if self._worker.wait(timeout_seconds):
            self._disconnect()

    def hang_up(self) -> None:
        """Shut down the connection, so that the worker resolves the address and reconnects."""
        stream = self._stream
        if stream is not None:
            stream.hang_up()
            self._worker_wakeup.wake()

    def doubt(self) -> None:
        """Have the worker check that it is connected to the same server as the pool."""
        if self._stream is not None:
            self._doubted = True
            self._worker_wakeup.wake()

    def forget(self) -> None:
        """In a forked child, close the sockets that wake the reader, and never connect again.

        :meth:`Connections.forget` closes the child's copy of the connection. Otherwise the server
        would still count the parent as subscribed after it was killed.
        """
        self._closed = True
        if self._stream is not None:
            self._stream.close()

    def wait(self, wakeup: Wakeup, timeout_seconds: float) -> None:
        """Block until the wakeup is set or the timeout expires.

        Meanwhile, read the connection for all waiting threads, unless another thread does.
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
            self._end_wait(wakeup, inside)
        except BaseException:
            # Interrupts: no call. First free the turn and wake the worker, which passes it on, or
            # the other threads would have no reader. Both steps are C code, joined by finally.
            if wakeup in self._sleepers:
                del self._sleepers[wakeup]
            try:
                try:
                    if not inside:
                        self._turn.release()
                finally:
                    self._worker_wakeup.end_sleep()
            except RuntimeError:
                pass  # This thread was not the reader, or the worker has been woken already.
            self._end_wait(wakeup, inside)
            raise

    def _end_wait(self, wakeup: Wakeup, inside: bool) -> None:
        """Leave the reading to the other waiting threads. Calling this twice does no harm.

        ``inside`` is True if the wait has interrupted another one, in which its thread was reading.
        """
        self._sleepers.pop(wakeup, None)
        while not inside and is_owned(self._turn):
            self._turn.release()  # An interrupt came between acquire() and the try block.
        wakeup.consume()
        stream = self._stream
        if inside and stream is not None:
            stream.wake()  # The reader that this call interrupted may have been woken.
        if self._sleepers:
            self._pass_turn()

    def _pass_turn(self) -> None:
        """Wake a waiting thread to become the reader, if there is no reader.

        Every thread that might leave other threads without a reader calls this.
        """
        if self._reader is None and self._stream is not None:
            for wakeup in self._sleepers.copy():
                wakeup.nudge()
                return

    def _drop_stream(self, stream: _Stream) -> None:
        """Drop a broken stream, and wake the worker to reconnect."""
        stream.close()
        if self._stream is stream:
            self._stream = None
            self._worker_wakeup.wake()

    # --- the worker thread

    @restart_after_errors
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
        """Read pending messages if there is no reader. With an event loop, check for silence."""
        if self._loop is not None:
            try:
                self._loop.call_soon_threadsafe(self._end_if_silent, stream)
            except RuntimeError:
                pass  # The loop has been closed.
            if stream.cut:
                self._worker_wakeup.wait(MAX_PAUSE_SECONDS)  # Wait until the loop has dropped it.
        elif self._turn.acquire(blocking=False):
            try:
                stream.read_until(self._worker_wakeup, now_seconds(), to_the_end=True)
            except Exception:
                logger.exception("unexpected error while listening for lock releases; continuing")
            finally:
                self._turn.release()
            if stream.cut:
                self._drop_stream(stream)
            else:
                self._pass_turn()

    def _reconnect(self, pause: float) -> float:
        """Connect and subscribe. Return the pause before the next attempt, should one be needed."""
        listener = self._listener
        assert listener is not None
        try:
            self._subscribe(listener)
            self._pass_turn()
            listener.reconnected()
        except BackendUnavailableError as error:
            logger.debug("can't open the subscriber connection: %s", error)
        except BackendError as error:
            self._on_refused(error)
            listener.reconnected()  # The waiters that are asleep have to begin polling.
            return REFUSED_PAUSE_SECONDS
        except Exception:
            logger.exception("unexpected error while listening for lock releases; continuing")
        finally:
            self._tried.set()
        return min(MAX_PAUSE_SECONDS, 2 * pause + 0.01)

    def _subscribe(self, listener: Listener) -> None:
        try:
            wire = self._wire = self._connections.open_dedicated(self._timeout_seconds)
        except BackendError as error:
            if is_final(error):  # The address is wrong, which says nothing about subscriptions.
                raise BackendUnavailableError(str(error)) from error
            raise
        self._opened_at = now_seconds()
        try:
            wire.limit(self._timeout_seconds)
            wire.ask(pack("SUBSCRIBE", self._channel))
            stream = _Stream(wire.sock, listener, self._may_be_issued)
            self._stream = stream
            if self._loop is not None:
                self._loop.call_soon_threadsafe(self._begin_in_loop, stream)
        except Exception as error:
            raise self._connections.refusal(error) from error

    def _leave_if_elsewhere(self, stream: _Stream) -> None:
        """Drop the connection if the pool's server does not know of the subscription.

        Notifications from a different server would report grants that this server has not made.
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
            return  # Without this permission the scripts can't check either, and always notify.
        if listeners == 0 and self._stream is stream:
            logger.debug("the subscriber is connected to the wrong server; reconnecting")
            stream.hang_up()
            # An event loop notices the shutdown, and drops the stream itself.
            if self._loop is None:
                self._drop_stream(stream)

    def _disconnect(self) -> None:
        stream = self._stream  # the reading thread may drop it at any time
        if stream is not None:
            stream.close()
            self._stream = None
        wire = self._wire
        if wire is not None:
            self._connections.drop(wire)
            self._wire = None


class _Stream:
    """The incoming messages of one connection.

    Only the current reader, a thread or an event loop, changes the fields. The exception is
    :meth:`hang_up`, which any thread may call, like :meth:`wake`.
    """

    def __init__(
        self, sock: socket.socket, listener: Listener, may_be_issued: Callable[[int], bool]
    ) -> None:
        self.cut: bool = False
        """True once no more messages can arrive."""
        self._sock = sock
        self.descriptor: int = sock.fileno()
        """The file descriptor of the connection."""
        self._listener = listener
        self._may_be_issued = may_be_issued
        self._unread = b""
        self._is_receiving = False
        """True while the reader may have messages that it has not delivered yet."""
        self._silent_at = now_seconds() + SILENCE_SECONDS
        """The local time by which more data must arrive.

        After that time the server is pinged, or is considered dead if it has been pinged already.
        """
        self._pinged = False
        self._wake_writer, self._wake_reader = socket.socketpair()
        self._wake_writer.setblocking(False)
        self._wake_reader.setblocking(False)
        self._poll: Poll | None = None
        # A readable socket may have nothing to return: a signal handler may have read the data
        # since the poll, or only a part of a TLS record may have arrived.
        sock.setblocking(False)

    def read_until(self, wakeup: Wakeup, until: float, *, to_the_end: bool = False) -> None:
        """Read until the wakeup is set or the local time ``until``. Poll at least once.

        With ``to_the_end``, continue for as long as data is available. Unread messages take up
        memory on the server, and a cluster node also forwards the messages of other nodes.

        Sets :attr:`cut` if the connection has ended.
        """
        if self._is_receiving:
            # A signal handler has interrupted the reader, and may wait for the thread that the
            # undelivered message is for. A keepalive tells that thread the same.
            self._listener.reconnected()
            self._is_receiving = False
        try:
            while not self.cut:
                wakeup.begin_poll(self.wake)
                seconds = 0.0 if wakeup.woken else min(until, self._silent_at) - now_seconds()
                # A nested call can't use a poll object that is already in use.
                poll = self._poll or make_poll(self.descriptor, self._wake_reader)
                self._poll = None
                ready = poll_within(poll, seconds)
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
            logger.debug("the subscriber was disconnected: %s", error)
            self.cut = True
        finally:
            wakeup.end_poll()

    def read_ready(self) -> None:
        """Read the available data in an event loop. Sets :attr:`cut` if the stream has ended."""
        try:
            self._receive()
        except (OSError, ValueError) as error:
            logger.debug("the subscriber was disconnected: %s", error)
            self.cut = True

    def end_if_silent(self, now: float) -> None:
        """Ping a server that has been silent, or hang up if the previous ping got no reply."""
        if now >= self._silent_at:
            try:
                self._ping_or_give_up(now)
            except OSError as error:
                logger.debug("the subscriber was disconnected: %s", error)
                self.cut = True
            if self.cut:
                self.hang_up()

    def close(self) -> None:
        """Close the sockets that wake the reader, once the stream is no longer read."""
        self._wake_writer.close()
        self._wake_reader.close()

    def hang_up(self) -> None:
        """Shut down the connection, and wake the reader so that it notices at once."""
        try:
            self._sock.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # The connection has already ended.
        self.cut = True
        self.wake()

    def wake(self) -> None:
        """Interrupt the reader's poll."""
        try:
            self._wake_writer.send(b".")
        except OSError:
            pass  # A wake-up is already pending, or the reader is gone.

    def _ping_or_give_up(self, now: float) -> None:
        if self._pinged:
            self.cut = True
        else:
            self._pinged = True
            self._silent_at = now + SILENCE_SECONDS
            self._sock.sendall(pack("PING"))

    def _receive(self) -> None:
        try:
            self._is_receiving = True
            received = self._sock.recv(_CHUNK_BYTES)
            if not received:
                self.cut = True
            self._silent_at = now_seconds() + SILENCE_SECONDS
            self._pinged = False
            self._read(received)
        except BaseException as error:
            if not isinstance(error, NOT_NOW) or raised_by_handler(error) is not None:
                self.cut = True  # Received messages may be lost, so all waiters must poll.
                raise
        finally:
            self._is_receiving = False

    def _read(self, received: bytes) -> None:
        if not self._unread:
            lines = received.split(b"\r\n")
            # The fast path: exactly one message, as in most hand-offs.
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
                # The token may be genuine if the floor was raised, so the waiter polls the server.
                self._listener.request_poll(claim_id)
        elif len(words) == 2 and words[1] == b"look":
            self._listener.request_poll(words[0].decode(errors="replace"))
        else:
            logger.warning(
                "ignored an unexpected message on the notification channel: %r",
                message[:100],
            )
