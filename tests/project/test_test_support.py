"""What the helpers of the tests do to make failures rare, and to explain those that remain."""

import math
import random
import threading
import time
from contextlib import closing

import pytest

import fencedlock
from tests.support.fixture_types import Connect, NewProxy
from tests.support.servers import RedisServer
from tests.support.waiting import eventually
from tests.tools.faults.wire import LAG_SECONDS, Network


def test_a_wait_in_vain_names_its_condition_and_what_it_has_seen() -> None:
    waiters = ["first"]
    with pytest.raises(AssertionError) as raised:
        eventually(lambda: waiters[1:], timeout=0)
    assert "the last value was []: eventually(lambda: waiters[1:]" in str(raised.value)
    assert "waiters = ['first']" in str(raised.value)


def test_a_process_behind_a_proxy_does_not_count_as_busy(
    client: fencedlock.Client, server: RedisServer, proxy: NewProxy
) -> None:
    proxy(server)
    client._state.stalls.heartbeat_sleeps(-3)
    assert not client._state.stalls.is_busy()


def test_the_first_cut_waits_for_the_heartbeat(
    server: RedisServer, proxy: NewProxy, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.support.injection.SETTLE_SECONDS", 60)
    link = proxy(server)
    done = threading.Event()

    def work(_timeout_seconds: float) -> None:
        time.sleep(0.2)
        done.set()

    connect(link.url)._state.scheduler.clean_up("a test", work, lambda: math.inf)
    link.cut()
    assert done.is_set()


def test_the_links_of_a_fault_run_report_their_own_lag() -> None:
    lags: list[float] = []
    with closing(Network(on_lag=lags.append)) as network:
        network.link(lambda: 0, random.Random())  # The loop is running now.
        network.loop.call_soon_threadsafe(time.sleep, 3 * LAG_SECONDS)
        eventually(lambda: max(lags, default=0) >= 1.5 * LAG_SECONDS)
