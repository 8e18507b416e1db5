"""One connection to Redis. :class:`Connector` opens it, and :class:`Wire` writes and reads it.

Connections have the settings of the user's client, which are read each time, so that a changed
password takes effect. The user's pool is not used, because the inbox would drain a small one.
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
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any

from fencedlock._backends.redis.refusals import Meaning, meaning_of, tls_fault, words_of
from fencedlock._errors import (
    BackendError,
    BackendMisconfiguredError,
    BackendUnavailableError,
    ConfigurationError,
    FencedLockError,
)
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.greenlets import raise_if_patched_too_late
from fencedlock._platform.interrupts import innermost_module, raised_by_handler
from fencedlock._platform.process import CopiedProcessError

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


def is_plain(sock: Any) -> bool:
    """Return True if the kernel does the waiting for this socket.

    TLS and the cooperative sockets of gevent and eventlet wait by other means.
    """
    return getattr(type(sock), "recv", None) is _socket.socket.recv


def limit_waiting(sock: Any, timeout_seconds: float) -> None:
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


def make_poll(*sockets: int | socket.socket) -> Any:
    """Return a poll object that tells which of these sockets can be read."""
    poll = getattr(select, "poll", _Select)()  # eventlet removes select.poll
    for sock in sockets:
        poll.register(sock, getattr(select, "POLLIN", 0))
    return poll


class _Select:
    """The part of ``select.poll`` that the library needs, made with ``select.select``."""

    def __init__(self) -> None:
        self._descriptors: list[int] = []

    def register(self, descriptor: Any, _events: int) -> None:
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

    def __init__(self, sock: Any, give_up_at: float) -> None:
        self.sock: Any = sock
        self._give_up_at = give_up_at
        self._bytes_left = _MAX_BYTES

    def allow(self, seconds: float, max_bytes: int = _MAX_BYTES) -> None:
        """Expect an answer of up to this size. It has to be complete within this time from now."""
        self._give_up_at = now_seconds() + seconds
        self._bytes_left = max_bytes

    def recv(self, size: int) -> bytes:
        self._wait()
        received: bytes = self.sock.recv(size)
        self._count(len(received))
        return received

    def recv_into(self, *arguments: Any) -> int:
        self._wait()
        size: int = self.sock.recv_into(*arguments)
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
            raise TimeoutError("the answer does not end")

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
        "answered",
        "connect_seconds",
        "generation",
        "sock",
        "timeout_seconds",
        "used_at",
    )

    def __init__(self, connection: Any, generation: int = 0) -> None:
        self._connection = connection
        self.generation: int = generation
        """How often the master had changed when the connection was asked for."""
        self.sock: Any = None
        self._poll: Any = None
        self._polling_thread: int | None = None
        self.timeout_seconds: float = -1.0
        """How long a call may wait for its answer. It is set by :meth:`limit`."""
        self.connect_seconds: float = 0.0
        """How long it took to open the connection, which takes some round trips."""
        self.used_at: float = 0.0
        """The local time at which the connection was opened, or at which the last question that
        was answered was asked.
        """
        self.answered: bool = False
        """True once a question was answered. If the connection breaks after that, the server may
        have closed it while it was idle.
        """

    def open(self, timeout_seconds: float) -> None:
        """Connect, authenticate and select the database within this time.

        Only the look-up of a host name may take longer, because no system call limits it.
        """
        connection, began_at = self._connection, now_seconds()
        connection.socket_timeout = connection.socket_connect_timeout = timeout_seconds
        connection.connect()
        sock = connection._sock
        if not isinstance(sock, BoundedSocket) or not hasattr(sock.sock, "recv"):
            raise BackendMisconfiguredError(
                f"a {type(connection).__mro__[1].__name__} connects without a socket, so it leads "
                "to no server that others can reach"
            )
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

    def wait_for_reply(self) -> None:
        """In the main thread, wait until a reply can be read. Raises TimeoutError.

        Frequent signals, such as those of a profiler, would keep ``recv`` waiting for ever. Signals
        go to the main thread, so other threads save this system call.
        """
        is_main = threading.get_ident() == self._polling_thread
        if is_main and not self._poll.poll(1000 * self.timeout_seconds):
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

    def ask_lines(self, packed: bytes, count: int) -> list[Any]:
        """Send ``count`` packed commands, and return their replies of one line each.

        An error that the server answered is returned as an exception object. redis-py's reader
        costs as much as the rest of the round trip, and our scripts answer with single lines.
        """
        self.sock.sendall(packed)
        self.wait_for_reply()
        return self.lines(self.sock.recv(_CHUNK_BYTES), count)

    def lines(self, received: bytes, count: int) -> list[Any]:
        """Return the replies to commands that were sent already. They begin with ``received``."""
        received = self._rest_of_lines(received, count)
        lines = received[:-2].split(b"\r\n")
        if len(lines) != count:
            raise ValueError(f"{len(lines)} lines, where {count} were asked for")
        return [self.reply(line) for line in lines]

    def _rest_of_lines(self, received: bytes, count: int) -> bytes:
        sock = self._connection._sock
        sock.allow(self.timeout_seconds, _MAX_LINE_BYTES * count)
        received = as_lines(received)
        while not received.endswith(b"\r\n") or received.count(b"\r\n") < count:
            more = sock.recv(_CHUNK_BYTES)
            if not more:
                raise ConnectionResetError("Connection closed by server.")
            received = as_lines(received + more)
        return received

    def reply(self, line: bytes) -> Any:
        kind = line[:1]
        # One line too many would be taken for the answer to the next question.
        if kind in SIGNS and b"\n" not in line:
            return line + b"\r\n"
        if kind == b"-":
            return self._connection._parser.parse_error(line[1:].decode(errors="replace"))
        raise ValueError(f"not a line that a script of ours answers: {line!r:.200}")

    def ask(self, packed: bytes) -> Any:
        """Send one packed command, and return its reply of any form.

        An error that the server answered is raised.
        """
        self._connection._sock.allow(self.timeout_seconds)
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
        if self._connection._sock is not None:
            self._connection._sock.close()


# Names of hosts are looked up by this codec. If the first use imported it, a fork or a signal
# handler in the middle of the import could leave a process that never finds the codec.
codecs.lookup("idna")

_NOT_OURS_TO_COPY = (
    "maint_notifications",
    "oss_cluster_maint",
    "orig_",
    "maintenance_",
    "event_dispatcher",
    "himport",
)
_OUR_SIDE = (
    "fencedlock",
    "redis",
    "valkey",
    "hiredis",
    "libvalkey",
    "socket",
    "ssl",
    "select",
    "selectors",
    "gevent",
    "eventlet",
    "greenlet",
)
"""The packages on the client's side of a connection. What they raise is an I/O error, or the result
of a garbled answer.
"""


class Connector:
    """Opens connections with the settings of a ready client of redis-py or valkey-py."""

    def __init__(self, client: Any) -> None:
        self._client = client
        connection_class = getattr(self._pool, "connection_class", None)
        if connection_class is None or "asyncio" in connection_class.__module__:
            raise ConfigurationError(
                f"can't lock through a {type(client).__name__}: pass a URL or a redis.Redis, "
                "valkey.Valkey, RedisCluster or etcd3.client() object, but no asyncio client; of a "
                "Sentinel, pass its master_for(service); for a quorum, a list of redis.Redis"
            )
        if any(cls.__module__.partition(".")[0] == "fakeredis" for cls in connection_class.__mro__):
            raise ConfigurationError(
                "fakeredis keeps its data inside this process, so a lock on it would exclude "
                "nobody else: use a real server, for example fencedlock.connect('embedded://'), "
                "which starts one for tests"
            )
        package = _package_of(connection_class)
        self.exceptions: ModuleType = import_module(f"{package}.exceptions")
        self._package = package
        self._classes: dict[type, type] = {}
        self.socket_timeout_seconds: float | None = self._pool.connection_kwargs.get(
            "socket_timeout"
        )

    @property
    def _pool(self) -> Any:
        return getattr(self._client, "connection_pool", None)

    def __call__(self) -> Any:
        """Return a new connection object with the present settings. It is not opened yet."""
        raise_if_patched_too_late()
        pool = self._pool
        settings = {
            key: value
            for key, value in pool.connection_kwargs.items()
            if not key.startswith(_NOT_OURS_TO_COPY)
        }
        retry = import_module(f"{self._package}.retry").Retry(
            import_module(f"{self._package}.backoff").NoBackoff(), 0
        )
        settings.update(
            decode_responses=False,
            protocol=2,
            retry=retry,
            retry_on_timeout=False,
            retry_on_error=[],
            health_check_interval=0,
        )
        cls = self._classes.get(pool.connection_class)
        if cls is None:
            cls = self._classes[pool.connection_class] = self._class_of(pool.connection_class)
        return cls(**settings)

    def _class_of(self, connection_class: type) -> type:
        """Return the class to use in place of the user's connection class."""

        class Bounded(connection_class):  # type: ignore[misc]
            def _connect(self) -> BoundedSocket:
                give_up_at = now_seconds() + self.socket_timeout
                sock = super()._connect()
                sock.settimeout(max(1e-3, give_up_at - now_seconds()))
                return BoundedSocket(sock, give_up_at)

        return Bounded

    def watch(self, on_switch: Callable[[], object]) -> None:
        """Have this called when another server becomes the master, if that can be known."""

    def close(self) -> None:
        """Watch no more, because no connection will be opened."""

    @property
    def where(self) -> str:
        """The server as it may be shown, without the password.

        This is its host, port and database, or the path of its socket.
        """
        settings = self._pool.connection_kwargs
        database = settings.get("db") or 0
        if settings.get("path"):
            return f"unix:{settings['path']} (database {database})"
        host = str(settings.get("host", "localhost"))
        shown = f"[{host}]" if ":" in host else host
        return f"{shown}:{settings.get('port', 6379)}/{database}"

    def is_cut(self, error: BaseException) -> bool:
        """Return True if the connection broke, and did not just stay silent."""
        return isinstance(error, (self.exceptions.ConnectionError, OSError)) and not isinstance(
            error, (TimeoutError, BlockingIOError)
        )

    def is_silent(self, error: BaseException) -> bool:
        """Return True if no answer came in time."""
        return isinstance(error, (BlockingIOError, TimeoutError, self.exceptions.TimeoutError))

    def is_ours(self, error: BaseException) -> bool:
        """Return True if the connection or the server failed.

        Return False for what a signal handler or the program itself has raised.
        """
        if (
            not isinstance(error, Exception)
            or isinstance(error, CopiedProcessError)
            or raised_by_handler(error) is not None
        ):
            return False
        if isinstance(error, (OSError, self.exceptions.RedisError, FencedLockError)):
            return True
        # For garbage, a parser raises builtin exceptions. An exception of a class of the program
        # comes from the program, wherever it was raised.
        return (
            type(error).__module__ == "builtins"
            and innermost_module(error).partition(".")[0] in _OUR_SIDE
        )

    def connecting_error(self, error: BaseException) -> FencedLockError:
        """Return our error for what prevented a connection from being opened.

        A credential provider or a connection class may raise anything.
        """
        if self.is_ours(error):
            assert isinstance(error, Exception)
            ours, hint = self.error_for(error), self._tls_hint(error)
            return BackendUnavailableError(f"{ours}; {hint}") if hint else ours
        return BackendUnavailableError(
            f"can't connect to the lock server at {self.where}: {type(error).__name__}: "
            f"{words_of(error)}"
        )

    def _tls_hint(self, error: Exception) -> str:
        """Return what to try if only one of both sides may speak TLS, or an empty text.

        A server without TLS waits for more when it gets a handshake. A server with TLS hangs up
        when it gets anything else.
        """
        if self.is_silent(error) and "handshake" in str(error.__context__):
            return "if this port is not for TLS, use redis://"
        hung_up = "reset by peer" in str(error) or "closed by server" in str(error)
        if hung_up and self._pool.connection_class.__name__ == "Connection":
            return "if this port is for TLS, use rediss://"
        return ""

    # There is one return for each kind of error.
    def error_for(self, error: Exception) -> FencedLockError:  # noqa: PLR0911
        """Return our error for one of redis-py's, or of its parser's after a garbled reply."""
        if isinstance(error, FencedLockError):
            return error  # an embedded server that did not start raises this error itself
        where, words = (
            f"the lock server at {self.where}",
            "no reply in time" if isinstance(error, BlockingIOError) else words_of(error),
        )
        fault = tls_fault(error)
        if fault:
            return BackendMisconfiguredError(f"{where} can't be reached: {fault}")
        meaning, advice = meaning_of(error)
        said = f"{words}; {advice}" if advice else words
        if meaning in (Meaning.PASSES, Meaning.MOVED_AWAY):
            return BackendUnavailableError(f"{where} can't serve now: {said}")
        if meaning is Meaning.MISCONFIGURED:
            return BackendMisconfiguredError(f"{where} refuses: {said}")
        if self.is_silent(error):
            return BackendUnavailableError(f"{where} gave no answer: {words}")
        if isinstance(error, (self.exceptions.ConnectionError, OSError)):
            return BackendUnavailableError(f"{where} gave no answer: {words}")
        if isinstance(error, self.exceptions.ResponseError):
            return BackendError(f"{where} refused: {words}")
        return BackendError(
            f"the reply of {where} makes no sense, so it may be no Redis server: {words}"
        )


def _package_of(connection_class: type) -> str:
    for cls in connection_class.__mro__:
        package = cls.__module__.partition(".")[0]
        if package in ("redis", "valkey"):
            return package
    raise ConfigurationError(
        f"can't lock through connections of {connection_class!r}: they are neither redis-py's nor "
        "valkey-py's"
    )
