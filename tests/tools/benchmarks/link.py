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
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any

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


@contextmanager
def delayed(ports: Sequence[int], trip_seconds: float) -> Iterator[list[int]]:
    """Yield ports that lead to these ones by a way that takes so long, there and back."""
    receiving, sending = _spawn.Pipe(duplex=False)
    link = _spawn.Process(target=_forward, args=(ports, trip_seconds / 2, sending), daemon=True)
    link.start()
    try:
        yield receiving.recv()
    finally:
        link.kill()
        link.join()


def _forward(ports: Sequence[int], seconds: float, told: Connection) -> None:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    poll, gates = select.epoll(), {}
    for port in ports:
        gate = socket.create_server(("127.0.0.1", 0))
        gates[gate.fileno()] = gate, port
        poll.register(gate, select.EPOLLIN)
    told.send([gate.getsockname()[1] for gate, _ in gates.values()])
    ways: dict[int, tuple[socket.socket, socket.socket, bool]] = {}
    under_way: list[tuple[float, int, socket.socket, bytes]] = []
    answers_at: dict[socket.socket, float] = {}
    numbers = itertools.count()
    while True:
        for descriptor, _ in poll.poll(0):
            if descriptor in gates:
                gate, port = gates[descriptor]
                pair = gate.accept()[0], socket.create_connection(("127.0.0.1", port))
                for end, other, asks in ((*pair, True), (*pair[::-1], False)):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    poll.register(end, select.EPOLLIN)
                    ways[end.fileno()] = end, other, asks
                continue
            source, sink, asks = ways[descriptor]
            data = source.recv(1 << 16)
            if not data:
                poll.unregister(source)
            now = time.perf_counter()
            at = now + seconds
            if asks:
                answers_at[sink] = at + seconds
            else:
                at = min(at, answers_at.pop(source, math.inf))
            heapq.heappush(under_way, (at, next(numbers), sink, data))
        while under_way and under_way[0][0] <= time.perf_counter():
            _, _, sink, data = heapq.heappop(under_way)
            if data:
                sink.sendall(data)
            else:
                sink.shutdown(socket.SHUT_WR)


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
