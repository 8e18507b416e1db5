"""A TCP proxy between a client and its server. It loses and delays packets on demand.

The bytes that a client sends at once count as one request, because our client sends each command or
batch with one write. A test sets ``rule``, which gets each request and returns what happens to it:
``None`` (pass on), ``LOSE_REPLY`` (pass on, but swallow the reply), ``LOSE`` (swallow), ``HOLD``
(keep until :meth:`Proxy.deliver`) or ``HOLD_AND_CUT`` (the same, and close the connection to the
client). ``LOSE_REPLY_AND_CUT`` closes that connection when the reply arrives. If the rule returns
bytes, these are the reply, and the server gets no request.

``reply_rule`` does the same for replies of the server. ``SPLIT`` passes the first bytes on and
keeps the others until :meth:`Proxy.deliver_replies`.

``round_trip_seconds`` makes the server a distant one. That works for any protocol, including gRPC.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from importlib.resources import files
from queue import SimpleQueue

from fencedlock._backends.redis.scripts import Script, scripts_of
from fencedlock._backends.redis.transport.commands import with_text
from tests.support import injection

SURVEY_HEADING = (
    (files("fencedlock") / "_backends/redis/lua/restarted.lua").read_bytes().splitlines()[0]
)

LOSE_REPLY = "lose reply"
LOSE_REPLY_AND_CUT = "lose reply and cut"
LOSE = "lose"
HOLD = "hold"
HOLD_AND_CUT = "hold and cut"
SPLIT = "split"

Rule = Callable[[bytes], str | bytes | None]


class Proxy:
    goodbye = b""
    """What a client sends before it closes a connection. It never overtakes a held request."""

    def __init__(self, target: int | str) -> None:
        injection.expect_faults()
        self._target = target
        """The port of the server, or the path of its socket."""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.rule: Rule = lambda request: None
        self.reply_rule: Rule = lambda reply: None
        self.round_trip_seconds = 0.0
        """All bytes are under way for half of this time. Their order and throughput are kept."""
        self.requests: list[bytes] = []
        self.held: list[tuple[socket.socket, bytes]] = []
        self.held_replies: list[tuple[socket.socket, bytes]] = []
        self.arrived = threading.Condition()
        self._pairs: list[tuple[socket.socket, socket.socket]] = []
        self._deaf: set[socket.socket] = set()
        self._cut_at_reply: set[socket.socket] = set()
        self._forgotten: set[socket.socket] = set()
        self._swallowed = 0
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}/0"

    @staticmethod
    def is_call(request: bytes, kind: str, *words: bytes) -> bool:
        """Return True if the request is a call of this script, by its SHA-1 or by its text."""
        script: Script = getattr(scripts_of(), kind)
        head = script.head.encode()
        request = request.replace(with_text(head), head)
        return head in request and all(b"\r\n%b\r\n" % word in request for word in words)

    @staticmethod
    def mentions(request: bytes, word: bytes) -> bool:
        return word in request

    @staticmethod
    def is_operation(request: bytes) -> bool:
        """Return True if the request is a call of any script but the survey's.

        Any new connection may survey the server, and would take a fate meant for a lock's request.
        """
        return b"EVAL" in request and SURVEY_HEADING not in request

    def close(self) -> None:
        hang_up(self._listener)
        self._acceptor.join()  # it may just have accepted one more connection
        for pair in self._pairs:
            for end in pair:
                hang_up(end)

    def cut(self) -> None:
        """Cut every connection. See ``injection.py`` for the work that this waits for."""
        injection.before_fault()
        pairs, self._pairs = self._pairs, []
        for pair in pairs:
            for end in pair:
                hang_up(end)

    def forget(self) -> None:
        """Silence all open connections forever, as if a router on the way had forgotten them. New
        connections work.
        """
        injection.before_fault()
        self._forgotten.update(end for pair in self._pairs for end in pair)

    def switch(self, port: int) -> None:
        """Connect new clients to another server. Open connections stay as they are."""
        self._target = port

    def wait_for(self, condition: Callable[[], bool], timeout: float = 60) -> None:
        with self.arrived:
            assert self.arrived.wait_for(condition, timeout), "the proxy saw no such packet"

    def deliver(self) -> None:
        """Deliver the held requests now, and return when the server has answered them."""
        for server, request in self.held:
            before = self._swallowed
            server.sendall(request)
            self.wait_for(partial(self._has_swallowed_more, before))
        self.held = []

    def _has_swallowed_more(self, than: int) -> bool:
        return self._swallowed > than

    def deliver_replies(self) -> None:
        with self.arrived:
            held, self.held_replies = self.held_replies, []
        for client, reply in held:
            with contextlib.suppress(OSError):  # the client has given the connection up
                client.sendall(reply)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                is_tcp = isinstance(self._target, int)
                server = socket.socket(socket.AF_INET if is_tcp else socket.AF_UNIX)
                try:
                    server.connect(("127.0.0.1", self._target) if is_tcp else str(self._target))
                except OSError:  # the server has just died, and another one takes its place
                    hang_up(client)
                    server.close()
                    continue
                for end in (client, server) if is_tcp else (client,):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._pairs.append((client, server))
                for pump in (self._pump_requests, self._pump_replies):
                    threading.Thread(
                        target=pump, args=(client, server), name=injection.PROXY_THREAD, daemon=True
                    ).start()

    def _arrivals(self, source: socket.socket) -> Iterator[bytes]:
        """Yield what a socket receives, half a round trip later. Its end is delayed as well."""
        while (chunk := source.recv(1 << 20)) and not self.round_trip_seconds:
            yield chunk
        if not self.round_trip_seconds and not chunk:
            return
        under_way: SimpleQueue[tuple[float, bytes]] = SimpleQueue()
        # Another thread goes on reading, so that the delays of successive chunks do not add up.
        threading.Thread(target=_read_ahead, args=(source, chunk, under_way), daemon=True).start()
        while True:
            sent_at, chunk = under_way.get()
            time.sleep(max(0.0, sent_at + self.round_trip_seconds / 2 - time.monotonic()))
            if not chunk:
                return
            yield chunk

    def _pump_requests(self, client: socket.socket, server: socket.socket) -> None:
        keep = False
        with contextlib.suppress(OSError):
            for request in self._arrivals(client):
                if client in self._forgotten or (keep and request == self.goodbye):
                    continue
                fate = self.rule(request)
                if fate is not None:
                    injection.request_was_hit()
                with self.arrived:
                    self.requests.append(request)
                    if fate in (HOLD, HOLD_AND_CUT):
                        self.held.append((server, request))
                        self._deaf.add(server)
                        keep = True
                    self.arrived.notify_all()
                if fate == HOLD_AND_CUT:
                    hang_up(client)
                if fate == LOSE_REPLY:
                    self._deaf.add(server)
                if fate == LOSE_REPLY_AND_CUT:
                    self._cut_at_reply.add(server)
                if fate == LOSE:  # nothing can arrive after lost bytes of the same connection
                    self._forgotten.add(client)
                if fate in (None, LOSE_REPLY, LOSE_REPLY_AND_CUT):
                    server.sendall(request)
                if isinstance(fate, bytes):
                    client.sendall(fate)
        if not keep:  # held packets still have to arrive, although their sender has hung up
            hang_up(server)

    def _pump_replies(self, client: socket.socket, server: socket.socket) -> None:
        with contextlib.suppress(OSError):
            for reply in self._arrivals(server):
                if client in self._forgotten:
                    continue
                if server in self._cut_at_reply:
                    break
                fate = self.reply_rule(reply)
                if fate is not None:
                    injection.request_was_hit()
                if server in self._deaf:
                    with self.arrived:
                        self._swallowed += 1
                        self.arrived.notify_all()
                elif fate in (HOLD, SPLIT):
                    begun = 3 if fate == SPLIT else 0
                    client.sendall(reply[:begun])
                    with self.arrived:
                        self.held_replies.append((client, reply[begun:]))
                        self.arrived.notify_all()
                elif fate is None or isinstance(fate, bytes):
                    client.sendall(fate or reply)
        if server not in self._deaf:
            hang_up(client)


def _read_ahead(
    source: socket.socket, chunk: bytes, under_way: SimpleQueue[tuple[float, bytes]]
) -> None:
    """Queue this chunk and all later ones with their times. An empty chunk marks the end."""
    with contextlib.suppress(OSError):
        while chunk:
            under_way.put((time.monotonic(), chunk))
            chunk = source.recv(1 << 20)
    under_way.put((time.monotonic(), b""))


def hang_up(end: socket.socket) -> None:
    """Close a socket, and wake every thread that waits for it."""
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
    end.close()
