"""One connection to Redis. :class:`Connector` opens it, and :class:`Wire` writes and reads it.

Connections have the settings of the user's client, which are read each time, so that a changed
password takes effect. The user's pool is not used, because the subscriber would drain a small one.
redis-py's retries are switched off, because they would hide whether a packet had an answer.
"""

from __future__ import annotations

import _socket
import codecs
import re
import select
import socket
import ssl
import struct
import threading
from typing import Any, Protocol, TypeAlias

from fencedlock._backends.redis.redis_py import ClientConnection, error_parser_of, socket_of
from fencedlock._errors import (
    BackendMisconfiguredError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.interrupts import raised_by_handler

LineReply: TypeAlias = bytes | Exception
"""The reply of a script: one line including its type byte and line end, or the server's error."""

_CHUNK_BYTES = 4096

SIGNS = frozenset((b"+", b":"))
"""The first byte of an answer of a script, which consists of words or of a number."""

NOT_NOW = (BlockingIOError, InterruptedError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
"""What a call raises on a socket that does not wait, if it would have to."""

_MAX_LINE_BYTES = 1 << 16
"""The size of the longest line that is accepted. It is far more than any script answers, and than
any error message of Redis.
"""

_MAX_BYTES = 1 << 26
"""The size of the largest answer that is accepted. The longest answer that the library asks for is
shorter: it describes a lock with some hundred thousand waiters.
"""


def is_plain(sock: socket.socket) -> bool:
    """Return True if the kernel does the waiting for this socket.

    TLS and the cooperative sockets of gevent and eventlet wait by other means.
    """
    return getattr(type(sock), "recv", None) is _socket.socket.recv


def limit_waiting(sock: socket.socket, timeout_seconds: float) -> None:
    """Let the kernel limit how long a call on this socket waits.

    A call that waits longer raises BlockingIOError. Python's own time limit polls before each call,
    which costs two more system calls for each round trip. Sockets that do not wait in the kernel
    need Python's limit.

    The kernel's limit begins anew after each signal, because Python repeats the call. So a thread
    that gets signals has to poll before it reads: see :meth:`Wire.wait_for_reply`.
    """
    if not is_plain(sock):
        sock.settimeout(timeout_seconds)
        return
    sock.settimeout(None)
    # A limit of 0 would mean no limit.
    limit = struct.pack("ll", int(timeout_seconds), max(1, int(timeout_seconds % 1 * 1e6)))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)


class Poll(Protocol):
    """The part of ``select.poll`` that the backend uses."""

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        """Wait until a socket is readable. Return the descriptor and the events of each."""


def make_poll(*sockets: int | socket.socket) -> Poll:
    """Return a poll object that tells which of these sockets can be read."""
    poll = getattr(select, "poll", _Select)()  # eventlet removes select.poll
    for sock in sockets:
        poll.register(sock, getattr(select, "POLLIN", 0))
    return poll


class _Select:
    """The part of ``select.poll`` that the library needs, made with ``select.select``."""

    def __init__(self) -> None:
        self._descriptors: list[int] = []

    def register(self, descriptor: int | socket.socket, _events: int) -> None:
        self._descriptors.append(descriptor if isinstance(descriptor, int) else descriptor.fileno())

    def poll(self, timeout_ms: float) -> list[tuple[int, int]]:
        ready, _, _ = select.select(self._descriptors, [], [], timeout_ms / 1000)
        return [(descriptor, 0) for descriptor in ready]


class BoundedSocket:
    """A socket that limits how long and how large an answer may be, whoever answers.

    redis-py limits only how long it waits for the next bytes. A peer that sends a byte now and
    then, or that sends without end, would keep it reading. Such a peer is no lock server, and a
    caller with a timeout must not wait for it.

    Everything but reading is passed to the real socket.
    """

    def __init__(self, sock: socket.socket, give_up_at: float) -> None:
        self.sock: socket.socket = sock
        self._give_up_at = give_up_at
        self._bytes_left = _MAX_BYTES

    def allow(self, seconds: float, max_bytes: int = _MAX_BYTES) -> None:
        """Expect an answer of up to this size. It has to be complete within this time from now."""
        self._give_up_at = now_seconds() + seconds
        self._bytes_left = max_bytes

    def recv(self, size: int) -> bytes:
        self._wait()
        received = self.sock.recv(size)
        self._count(len(received))
        return received

    def recv_into(self, *arguments: Any) -> int:
        self._wait()
        size = self.sock.recv_into(*arguments)
        self._count(size)
        return size

    def _wait(self) -> None:
        # Signals would extend the kernel's limit: see limit_waiting.
        if self.sock.gettimeout() is None and self.sock.fileno() >= 0:
            left_seconds = max(0.0, self._give_up_at - now_seconds())
            if not make_poll(self.sock).poll(1000 * left_seconds):
                raise TimeoutError("no reply in time")

    def _count(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0 or now_seconds() > self._give_up_at:
            raise TimeoutError("the reply does not end")

    def __getattr__(self, name: str) -> Any:
        return getattr(self.sock, name)


_BULK = re.compile(rb"(?m)^\$\d+\r\n")


def as_lines(received: bytes) -> bytes:
    """Turn bulk strings into lines. Kvrocks 2.14 sends the status reply of a script as one."""
    return _BULK.sub(b"+", received) if b"$" in received else received


class Wire:
    """One connection, used by one thread at a time."""

    __slots__ = (
        "__weakref__",
        "_connection",
        "_poll",
        "_polling_thread",
        "connect_seconds",
        "generation",
        "has_replied",
        "sock",
        "timeout_seconds",
        "used_at",
    )

    def __init__(self, connection: ClientConnection, generation: int = 0) -> None:
        self._connection = connection
        self.generation: int = generation
        """How often the master had changed when the connection was asked for."""
        self.sock: Any = None
        """The socket, which may be one of TLS, gevent or eventlet. None until :meth:`open`."""
        self._poll: Poll | None = None
        self._polling_thread: int | None = None
        self.timeout_seconds: float = -1.0
        """How long a call may wait for its answer. It is set by :meth:`limit`."""
        self.connect_seconds: float = 0.0
        """How long it took to open the connection, which takes some round trips."""
        self.used_at: float = 0.0
        """The local time at which the connection was opened, or at which the last question that
        was answered was asked.
        """
        self.has_replied: bool = False
        """True once a question was answered. If the connection breaks after that, the server may
        have closed it while it was idle.
        """

    def open(self, timeout_seconds: float) -> None:
        """Connect, authenticate and select the database within this time.

        Only the look-up of a host name may take longer, because no system call limits it.
        """
        connection = self._connection
        began_at = now_seconds()
        connection.socket_timeout = timeout_seconds
        connection.socket_connect_timeout = timeout_seconds
        connection.connect()
        sock = socket_of(connection)
        if not isinstance(sock, BoundedSocket) or not hasattr(sock.sock, "recv"):
            raise BackendMisconfiguredError(
                f"a {type(connection).__mro__[1].__name__} connects without a socket, so it leads "
                "to no server that others can reach"
            )
        error_parser_of(connection)  # Fail now if it is missing, and not at the first error reply.
        self.sock = sock.sock
        if is_plain(self.sock):
            self._poll = make_poll(self.sock)
            self._polling_thread = threading.main_thread().ident
        self.used_at = now_seconds()
        self.connect_seconds = self.used_at - began_at

    def limit(self, timeout_seconds: float) -> None:
        """Set how long each call may wait for its answer from now on."""
        limit_waiting(self.sock, timeout_seconds)
        self.timeout_seconds = timeout_seconds

    def replied(self, asked_at: float) -> None:
        """Record that the request that was sent at this local time got its reply."""
        self.used_at = asked_at
        self.has_replied = True

    def wait_for_reply(self) -> None:
        """In the main thread, wait until a reply can be read. Raises TimeoutError.

        Frequent signals, such as those of a profiler, would keep ``recv`` waiting for ever. Signals
        go to the main thread, so other threads save this system call.
        """
        poll = self._poll
        if poll is None or threading.get_ident() != self._polling_thread:
            return
        if not poll.poll(1000 * self.timeout_seconds):
            raise TimeoutError("no reply in time")

    def is_readable(self) -> bool:
        """Return True if something has arrived, or if the connection has ended. Does not wait."""
        try:
            return bool(make_poll(self.sock.fileno()).poll(0))
        except (OSError, ValueError):
            return True  # another thread has closed it

    def post(self, packed: bytes) -> None:
        """Send a command. If the connection has ended, whoever reads the answer finds that out."""
        try:
            self.sock.sendall(packed)
        except OSError as error:
            if raised_by_handler(error):
                raise

    def ask_lines(self, packed: bytes, count: int) -> list[LineReply]:
        """Send ``count`` packed commands, and return their replies of one line each.

        An error that the server answered is returned as an exception object. redis-py's reader
        costs as much as the rest of the round trip, and our scripts answer with single lines.
        """
        self.sock.sendall(packed)
        self.wait_for_reply()
        return self.lines(self.sock.recv(_CHUNK_BYTES), count)

    def lines(self, received: bytes, count: int) -> list[LineReply]:
        """Return the replies to commands that were sent already. They begin with ``received``."""
        received = self._rest_of_lines(received, count)
        lines = received[:-2].split(b"\r\n")
        if len(lines) != count:
            raise ValueError(f"{len(lines)} lines, where {count} were asked for")
        return [self.reply(line) for line in lines]

    def _rest_of_lines(self, received: bytes, count: int) -> bytes:
        sock = socket_of(self._connection)
        sock.allow(self.timeout_seconds, _MAX_LINE_BYTES * count)
        received = as_lines(received)
        while not received.endswith(b"\r\n") or received.count(b"\r\n") < count:
            more = sock.recv(_CHUNK_BYTES)
            if not more:
                raise ConnectionResetError("Connection closed by server.")
            received = as_lines(received + more)
        return received

    def reply(self, line: bytes) -> LineReply:
        """Parse one line without its line end. Raise ValueError if no script returns it."""
        kind = line[:1]
        # One line too many would be taken for the answer to the next question.
        if kind in SIGNS and b"\n" not in line:
            return line + b"\r\n"
        if kind == b"-":
            return error_parser_of(self._connection)(line[1:].decode(errors="replace"))
        raise ValueError(f"not a line that our scripts return: {line!r:.200}")

    def ask(self, packed: bytes) -> Any:
        """Send one packed command, and return its reply of any form.

        An error that the server answered is raised.
        """
        socket_of(self._connection).allow(self.timeout_seconds)
        self._connection.send_packed_command([packed], check_health=False)
        return self._connection.read_response(disable_decoding=True)

    def close(self) -> None:
        """Close the connection. A reply that is still under way is lost."""
        self._connection.disconnect()

    def hang_up(self) -> None:
        """End the connection, whoever uses it. A call that waits for its answer fails at once."""
        try:
            self.sock.shutdown(socket.SHUT_RDWR)
        except (AttributeError, OSError):
            pass  # the connection is not open yet, or not any more

    def forget(self) -> None:
        """In a forked child, close its copy of a socket that the parent goes on using.

        A shutdown would end the connection of the parent, too.
        """
        sock = socket_of(self._connection)
        if sock is not None:
            sock.close()


# Names of hosts are looked up by this codec. If the first use imported it, a fork or a signal
# handler in the middle of the import could leave a process that never finds the codec.
codecs.lookup("idna")
