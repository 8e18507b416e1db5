"""A proxy process that simulates a network with latency."""

import multiprocessing
import select
import socket
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import NamedTuple

_spawn = multiprocessing.get_context("spawn")


class _Way(NamedTuple):
    """One direction of a connection."""

    source: socket.socket
    sink: socket.socket
    asks: bool
    """True for the direction from the client to the server."""


class _Sockets:
    """The sockets of the process that forwards. It sends the ports that it listens on."""

    def __init__(self, ports: Sequence[int], told: Connection) -> None:
        self.poll = select.epoll()
        self._ways: dict[int, _Way] = {}
        self._gates = {}
        for port in ports:
            gate = socket.create_server(("127.0.0.1", 0), backlog=1024)
            self._gates[gate.fileno()] = gate, port
            self.poll.register(gate, select.EPOLLIN)
        told.send([gate.getsockname()[1] for gate, _ in self._gates.values()])

    def receive(self, timeout_seconds: float | None) -> Iterator[tuple[_Way, bytes]]:
        """Accept new connections, and yield the packets. An empty packet ends its way."""
        for descriptor, _ in self.poll.poll(timeout_seconds):
            if descriptor in self._gates:
                self._accept(*self._gates[descriptor])
                continue
            way = self._ways[descriptor]
            try:
                data = way.source.recv(1 << 16)
            except ConnectionError:
                data = b""
            if not data:
                self.poll.unregister(way.source)
                del self._ways[descriptor]
            yield way, data

    def _accept(self, gate: socket.socket, port: int) -> None:
        client, _ = gate.accept()
        server = socket.create_connection(("127.0.0.1", port))
        for way in (_Way(client, server, asks=True), _Way(server, client, asks=False)):
            way.source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.poll.register(way.source, select.EPOLLIN)
            self._ways[way.source.fileno()] = way


def _deliver(sink: socket.socket, data: bytes) -> None:
    with suppress(OSError):  # the receiver has closed its connection
        if data:
            sink.sendall(data)
        else:
            sink.shutdown(socket.SHUT_WR)


def _forward(ports: Sequence[int], trip_seconds: float, told: Connection) -> None:
    """Forward the packets with little CPU time, because the benchmarks need all CPUs.

    The process sleeps between packets. To wake up less often, it forwards requests at once, and
    delays the server's packets by a whole round trip. The server's processing time is added.
    """
    sockets = _Sockets(ports, told)
    under_way: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        if under_way:  # The timeout of epoll would be rounded up to a millisecond.
            select.select([sockets.poll], [], [], max(0, under_way[0][0] - time.perf_counter()))
        for way, data in sockets.receive(0 if under_way else None):
            if way.asks:
                _deliver(way.sink, data)
            else:
                under_way.append((time.perf_counter() + trip_seconds, way.sink, data))
        while under_way and under_way[0][0] <= time.perf_counter():
            _, sink, data = under_way.popleft()
            _deliver(sink, data)


@contextmanager
def delayed(ports: Sequence[int], trip_seconds: float) -> Iterator[list[int]]:
    """Yield ports that lead to these ones by a way that takes so long, there and back."""
    receiving, sending = _spawn.Pipe(duplex=False)
    link = _spawn.Process(target=_forward, args=(ports, trip_seconds, sending), daemon=True)
    link.start()
    try:
        yield receiving.recv()
    finally:
        link.kill()
        link.join()
