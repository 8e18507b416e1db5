"""Interrupts each way of holding a lock with two real signals, 20 to 100 microseconds apart.

This takes minutes, so its name keeps it out of the test suite. Run it with
``pytest tests/tools/stress_interrupts.py``. ``test_second_interrupt.py`` is the
deterministic version.
"""

import os
import random
import signal
import time
from collections.abc import Callable

import pytest

import fencedlock
from tests.runtime import ways_of_holding as ways
from tests.support.fixture_types import Connect, ServerOf
from tests.support.interrupts import TimeLimit

quiet_destructors = ways.quiet_destructors

SECONDS = float(os.environ.get("FENCEDLOCK_STRESS_SECONDS", "3"))
"""How long each way is tried on each backend."""

# pytest-timeout would otherwise use SIGALRM too.
pytestmark = [pytest.mark.timeout(3600, method="thread"), *ways.MARKS]


class Alarm:
    """Raises an exception for each of the next two signals."""

    left = 0

    def handle(self, *_: object) -> None:
        if self.left:
            self.left -= 1
            raise TimeLimit

    def interrupt(self, act: Callable[[], None], delay_seconds: float) -> BaseException | None:
        """Return the exception, so that its frames stay alive."""
        try:
            try:
                self.left = 2
                signal.setitimer(signal.ITIMER_REAL, delay_seconds, random.uniform(2e-5, 1e-4))
                act()
            finally:
                self.left = 0
        except (TimeLimit, fencedlock.NotOwnedError) as error:
            return error
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        return None


@pytest.mark.parametrize("make", ways.WAYS)
@pytest.mark.parametrize("family", ["memory", "redis", "etcd", "postgresql"])
def test_a_lock_is_usable_and_becomes_free_after_two_signals(
    make: Callable[..., ways.Way], family: str, server_of: ServerOf, connect: Connect, name: str
) -> None:
    url = "memory://" if family == "memory" else server_of(family).url
    try:
        way = make(connect(url, ttl=ways.TTL_SECONDS), connect(url, ttl=ways.TTL_SECONDS), name)
        durations = []
        for _ in range(3):
            way.prepare()
            began_at = time.monotonic()
            way.act()
            durations.append(time.monotonic() - began_at)
            ways.check(way)
    except fencedlock.ConfigurationError as error:
        pytest.skip(str(error))
    alarm = Alarm()
    before = signal.signal(signal.SIGALRM, alarm.handle)
    try:
        count = 0
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            way.prepare()
            kept = alarm.interrupt(way.act, random.uniform(5e-6, 1.2 * min(durations) + 1e-5))
            count += kept is not None
            try:
                ways.check(way)
            except Exception as error:
                raise error from kept
    finally:
        signal.signal(signal.SIGALRM, before)
    print(f"{count} interrupted calls")
