"""What keeps the heartbeat on time in a process at full CPU.

These tests check counts and the order of service. The saturation benchmark measures the times.
"""

import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fencedlock._backends.redis.transport.wire import BoundedSocket
from fencedlock._platform.interrupts import make_mutex
from tests.support.waiting import eventually

CALLERS = 20


@pytest.mark.skipif(not getattr(sys, "_is_gil_enabled", lambda: True)(), reason="needs the GIL")
def test_a_running_thread_does_not_queue_behind_threads_that_wait_for_the_gil() -> None:
    mutex = make_mutex()
    arrived: list[int] = []
    order: list[str] = []

    def call() -> None:
        arrived.append(threading.get_ident())
        with mutex:
            order.append("caller")

    interval_seconds = sys.getswitchinterval()
    sys.setswitchinterval(30)  # Each thread now runs until it blocks.
    try:
        with ThreadPoolExecutor(CALLERS) as threads:
            with mutex:
                for _ in range(CALLERS):
                    threads.submit(call)
                eventually(lambda: len(arrived) == CALLERS)
            # Like the heartbeat, take the mutex many times, and do a little work in between.
            for _ in range(100):
                until = time.thread_time() + 0.001
                while time.thread_time() < until:
                    pass
                with mutex:
                    order.append("heartbeat")
    finally:
        sys.setswitchinterval(interval_seconds)
    assert order == ["heartbeat"] * 100 + ["caller"] * CALLERS


def test_a_reply_that_has_arrived_is_accepted_although_the_thread_runs_late() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(b"ab")
        bounded = BoundedSocket(ours, give_up_at=0.0)
        assert bounded.recv(1) == b"a"
        with pytest.raises(TimeoutError):  # A reply that never ends still times out.
            bounded.recv(1)
