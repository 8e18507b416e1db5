"""Reads the CPU time of processes, and pins processes to one CPU."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.support.servers import ServerProcess


def exact_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process on Linux. psutil would round it down to 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) returns


def cpu_with_children(pid: int) -> float:
    """Return the CPU seconds of a process and its children, including those that have ended."""
    parent = psutil.Process(pid)
    try:
        running = [each.cpu_times() for each in (parent, *parent.children())]
    except psutil.NoSuchProcess:  # a child has just ended
        return cpu_with_children(pid)
    times = parent.cpu_times()
    ended_seconds = times.children_user + times.children_system
    return float(ended_seconds + sum(each.user + each.system for each in running))


@contextmanager
def on_one_cpu(*servers: ServerProcess) -> Iterator[None]:
    """Pin the servers and this process to one CPU."""
    pids = [os.getpid()]
    for server in servers:
        assert server.process is not None
        pids.append(server.process.pid)
    everywhere = os.sched_getaffinity(0)
    for pid in pids:
        _pin(pid, {min(everywhere)})
    try:
        yield
    finally:
        for pid in pids:
            _pin(pid, everywhere)


def _pin(pid: int, cpus: set[int]) -> None:
    """Pin all threads of a process to these CPUs."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        os.sched_setaffinity(int(thread.name), cpus)
