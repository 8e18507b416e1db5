"""Measures locks over a network with latency.

A separate process delays each packet by half a round trip. It busy-waits on its own CPU, because
sleeping is not precise enough.

The servers share the other CPU with the client, so the servers of a quorum would delay each other,
unlike on a real network. To compensate, a response arrives one round trip after its request,
including the server's processing time.
"""

from __future__ import annotations

import heapq
import itertools
import math
import multiprocessing
import os
import random
import select
import socket
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from tests.support.servers import RedisServer
from tests.tools.benchmarks.contestants import (
    LEASE_SECONDS,
    Lock,
    on_quorum,
    ours,
    pottery_redlock,
    redis_py,
    two_round_trips,
)
from tests.tools.benchmarks.tables import Table
from tests.tools.benchmarks.uncontended import on_one_cpu

_spawn = multiprocessing.get_context("spawn")

TRIPS_SECONDS = (0.00025, 0.001)
"""The lengths of a round trip: between racks, and between data centers of one region."""

TIMES = 40
"""How often a block acquires and releases."""

NAME = "x"
SERVERS = 3

Make = Callable[[Sequence[int]], Lock]
"""Makes a lock on the servers that these ports lead to."""


def _nested(ports: Sequence[int]) -> Lock:
    lock = ours("redis", "RLock", ports[0], f"nested/{ports[0]}")
    lock.acquire()
    return lock


def _redlock_py(ports: Sequence[int]) -> Lock:
    import redlock

    manager = redlock.Redlock([{"host": "127.0.0.1", "port": port} for port in ports])
    holds: list[Any] = []
    return Lock(
        lambda: holds.append(manager.lock("redlock-py", 1000 * LEASE_SECONDS)),
        lambda: manager.unlock(holds.pop()),
    )


WIRE = "two bare round trips"
CONTESTANTS: dict[str, tuple[Make, str]] = {
    WIRE: (lambda ports: two_round_trips(ports[0], ""), ""),
    "fencedlock RLock": (lambda ports: ours("redis", "RLock", ports[0], NAME), ""),
    "fencedlock RLock, nested": (_nested, ""),
    "redis-py Lock": (lambda ports: redis_py(ports[0], NAME), ""),
    "fencedlock RLock, quorum of 3": (lambda ports: on_quorum(ports, NAME), ""),
    "redlock-py, 3 servers": (_redlock_py, "redlock-py"),
    "pottery Redlock, 3 servers": (
        lambda ports: pottery_redlock(ports[0], NAME, *ports[1:]),
        "pottery",
    ),
}
"""The locks, and the packages that they need."""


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
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    sockets = _Sockets(ports, told)
    seconds = trip_seconds / 2
    under_way: list[tuple[float, int, socket.socket, bytes]] = []
    answers_at: dict[socket.socket, float] = {}
    numbers = itertools.count()
    while True:
        for (source, sink, asks), data in sockets.receive(0):
            at = time.perf_counter() + seconds
            if asks:
                answers_at[sink] = at + seconds
            else:
                at = min(at, answers_at.pop(source, math.inf))
            heapq.heappush(under_way, (at, next(numbers), sink, data))
        while under_way and under_way[0][0] <= time.perf_counter():
            _, _, sink, data = heapq.heappop(under_way)
            _deliver(sink, data)


def forward_cheaply(ports: Sequence[int], trip_seconds: float, told: Connection) -> None:
    """Forward for benchmarks that need all CPUs, with a less precise delay.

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
def delayed(
    ports: Sequence[int],
    trip_seconds: float,
    forward: Callable[[Sequence[int], float, Connection], None] = _forward,
) -> Iterator[list[int]]:
    """Yield ports that lead to these ones by a way that takes so long, there and back."""
    receiving, sending = _spawn.Pipe(duplex=False)
    link = _spawn.Process(target=forward, args=(ports, trip_seconds, sending), daemon=True)
    link.start()
    try:
        yield receiving.recv()
    finally:
        link.kill()
        link.join()


def measure(servers: Sequence[RedisServer], labels: Sequence[str], rounds: int) -> Table:
    """Measure each lock on links of different lengths, in turns."""
    ports = [server.port for server in servers]
    made = Table("link", ["acquire and release, over a link"])
    rows = {label: [label] for label in labels}
    for trip_seconds in TRIPS_SECONDS:
        made.headings += [f"Time with {1000 * trip_seconds:g} ms latency, µs", "In round trips"]
        with delayed(ports, trip_seconds) as ends, on_one_cpu(*servers):
            locks = {label: CONTESTANTS[label][0](ends) for label in labels}
            times: dict[str, list[float]] = {label: [] for label in labels}
            for round_number in range(rounds + 1):
                for label, lock in random.sample(list(locks.items()), len(locks)):
                    begun = time.perf_counter()
                    for _ in range(TIMES):
                        lock.acquire()
                        lock.release()
                    if round_number:  # the first round is a warm-up
                        times[label].append((time.perf_counter() - begun) / TIMES)
            trip = statistics.median(times[WIRE]) / 2
            for label, seconds in times.items():
                median = statistics.median(seconds)
                rows[label] += [f"{1e6 * median:.0f}", f"{median / trip:.2f}"]
    made.rows = list(rows.values())
    return made
