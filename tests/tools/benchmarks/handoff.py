"""Measures hand-offs of a contended lock between processes, with an empty critical section."""

import multiprocessing
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier

from tests.tools.benchmarks.contestants import Lock
from tests.tools.benchmarks.peers import MODULES

forkserver = multiprocessing.get_context("forkserver")

PRELOADED = [__name__, "tests.tools.benchmarks.servers", "grpc", *MODULES.values()]
"""Otherwise the imports of 32 processes would take longer than their measurement."""

WARM_UP_SECONDS = 0.3
"""A client connects for notifications when it first has to wait, which should not be measured."""


@dataclass(frozen=True, slots=True)
class Run:
    rate: float
    """The acquisitions of all contenders per second."""
    longest_wait: float
    """The longest wait of a contender, in seconds."""


def among_processes(make: Callable[[], Lock], processes: int, seconds: float) -> Run:
    """Run processes that each make a lock and contend for it. The warm-up is not measured."""
    # Not at the top, because the import of tests.support.contenders replaces this list.
    forkserver.set_forkserver_preload(PRELOADED)
    barrier = forkserver.Barrier(processes)
    results = []
    for _ in range(processes):
        receiving, sending = forkserver.Pipe(duplex=False)
        arguments = (make, seconds, barrier, sending)
        process = forkserver.Process(target=_contender, args=arguments, daemon=True)
        process.start()
        sending.close()
        results.append((process, receiving))
    counts, waits = zip(*(receiving.recv() for _, receiving in results), strict=True)
    for process, _ in results:
        process.join()
    return Run(sum(counts) / seconds, max(waits))


def _contender(
    make: Callable[[], Lock], seconds: float, barrier: Barrier, results: Connection
) -> None:
    lock = make()
    _contend(lock, WARM_UP_SECONDS, barrier)
    results.send(_contend(lock, seconds, barrier))


def _contend(lock: Lock, seconds: float, barrier: Barrier) -> tuple[int, float]:
    """Return how often this contender got the lock, and how long it waited at most."""
    acquire, release = lock.acquire, lock.release
    acquire()  # this opens and loads everything that is needed
    release()
    barrier.wait()
    count, longest = 0, 0.0
    now = time.perf_counter()
    end = now + seconds
    while now < end:
        asked = now
        acquire()
        now = time.perf_counter()
        longest = max(longest, now - asked)
        release()
        now = time.perf_counter()
        if now < end:  # the turns that only empty the queue would inflate the rate
            count += 1
    return count, longest
