"""The first call of a new client respects its timeout while all servers are frozen."""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._transport.retries import GRACE_SECONDS
from tests.support.any_server import any_kind_of
from tests.support.etcd_servers import EtcdCluster

pytestmark = pytest.mark.alone

ATTEMPTS = 12
"""A busy machine only makes a call slower, so one attempt within the limit is proof enough."""

MARGIN_SECONDS = 0.45
"""Less than the half second that one unnecessary request would add."""


class Limit(NamedTuple):
    """The arguments of a call and of its client, and the duration that the docs promise."""

    timeout: float
    socket_timeout: float
    seconds: float


LIMITS = [
    Limit(timeout=0.01, socket_timeout=5, seconds=0.5 + GRACE_SECONDS),
    Limit(timeout=1.2, socket_timeout=5, seconds=1.2 + GRACE_SECONDS),
    Limit(timeout=0, socket_timeout=1, seconds=1 + 1),
]
"""The time of the first request, and that of the one repeat in case this process was frozen."""

Call = Callable[[ModuleType, fencedlock.Client, float], Any]
"""Makes a call with this timeout, using ``fencedlock`` or ``fencedlock.asyncio``."""

CALLS: dict[str, Call] = {
    "RLock": lambda api, client, timeout: api.RLock("x", client=client).acquire(timeout=timeout),
    "FairLock": lambda api, client, timeout: api.FairLock("x", client=client).acquire(
        timeout=timeout
    ),
    "MultiLock": lambda api, client, timeout: api.MultiLock(
        [api.FairLock(name, client=client) for name in "abcdef"]
    ).acquire(timeout=timeout),
    "Election": lambda api, client, timeout: api.Election("x", client=client).campaign(timeout),
}

SHARED_CALLS: dict[str, Call] = {
    "Semaphore": lambda api, client, timeout: api.Semaphore("x", 2, client=client).acquire(
        timeout=timeout
    ),
    "RWLock": lambda api, client, timeout: api.RWLock("x", client=client).read.acquire(
        timeout=timeout
    ),
}

DEPLOYMENTS = [
    *("redis", "sentinel", "sentinel-master", "cluster", "quorum", "etcd", "etcd-three"),
    *("postgresql", "postgresql-two", "pgbouncer"),
]


@pytest.fixture
def frozen_url(deployment: str, own_server: Callable[..., Any], tmp_path: Path) -> Iterator[str]:
    """The URL of a deployment whose servers are frozen."""
    with ExitStack() as stack:
        if deployment == "etcd-three":
            cluster = EtcdCluster(tmp_path, any_kind_of("etcd"))
            stack.callback(cluster.kill)
            url = cluster.start().url
            servers = cluster.members
        else:
            url, servers = start(deployment, own_server)
        for server in servers:
            server.freeze()
            stack.callback(server.thaw)
        yield url


def start(deployment: str, own_server: Callable[..., Any]) -> tuple[str, list[Any]]:
    """Return the URL of a new deployment, and the servers to freeze."""
    kind = deployment.partition("-")[0]
    server = own_server(any_kind_of(kind) if kind in ("redis", "etcd", "postgresql") else kind)
    match deployment:
        case "sentinel":
            return server.url, [*server.service.sentinels, *server.service.servers]
        case "sentinel-master":  # and its replicas, so that the sentinels keep naming it
            return server.url, server.service.servers
        case "cluster":
            return server.url, server.nodes
        case "postgresql-two":
            standby = server.standby()
            return server.url.replace("@", f"@127.0.0.1:{standby.port},"), [server, standby]
    return server.url, [server]


def seconds_in_thread(call: Call, client: fencedlock.Client, timeout: float) -> float:
    began_at = time.monotonic()
    with pytest.raises(fencedlock.BackendUnavailableError):
        call(fencedlock, client, timeout)
    return time.monotonic() - began_at


def seconds_in_tasks(call: Call, client: fencedlock.Client, timeout: float, tasks: int) -> float:
    async def measure() -> float:
        began_at = time.monotonic()
        with pytest.raises(fencedlock.BackendUnavailableError):
            await call(fencedlock.asyncio, client, timeout)
        return time.monotonic() - began_at

    async def longest() -> float:
        return max(await asyncio.gather(*(measure() for _ in range(tasks))))

    return asyncio.run(longest())


def overrun(
    measure: Callable[[fencedlock.Client, float], float],
    url: str,
    limit: Limit,
    margin_seconds: float,
) -> str:
    """Describe by how much a call exceeds its limit. Return an empty string if it does not."""
    for _ in range(ATTEMPTS):
        with fencedlock.connect(url, socket_timeout=limit.socket_timeout) as client:
            seconds = measure(client, limit.timeout)
        if seconds < limit.seconds + margin_seconds:
            return ""
    return f"{seconds:.2f} s with {limit}"


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
def test_the_first_call_respects_its_timeout(deployment: str, frozen_url: str) -> None:
    calls = CALLS if deployment == "quorum" else CALLS | SHARED_CALLS
    measures = {
        **{name: partial(seconds_in_thread, call) for name, call in calls.items()},
        **{
            f"asyncio.{name}": partial(seconds_in_tasks, call, tasks=1)
            for name, call in calls.items()
        },
    }
    with ThreadPoolExecutor(len(measures)) as threads:
        results = [
            (name, threads.submit(overrun, measure, frozen_url, limit, MARGIN_SECONDS))
            for name, measure in measures.items()
            for limit in LIMITS
        ]
    assert not [f"{name}: {result.result()}" for name, result in results if result.result()]


def test_slow_sentinels_do_not_extend_the_timeout(own_server: Callable[..., Any]) -> None:
    """The sentinels use most of the timeout before they return the frozen master's address."""
    server = own_server("sentinel")
    sentinels = server.service.sentinels

    def thaw_sentinels() -> None:
        for sentinel in sentinels:
            sentinel.thaw()

    def measure(client: fencedlock.Client, timeout: float) -> float:
        for sentinel in sentinels:
            sentinel.freeze()
        thawing = threading.Timer(0.7, thaw_sentinels)
        thawing.start()
        try:
            return seconds_in_thread(CALLS["RLock"], client, timeout)
        finally:
            thawing.join()

    with ExitStack() as stack:
        for each in server.service.servers:
            each.freeze()
            stack.callback(each.thaw)
        limit = Limit(timeout=0, socket_timeout=1, seconds=1 + 1)
        assert not overrun(measure, server.url, limit, MARGIN_SECONDS)


@pytest.mark.parametrize("deployment", ["redis", "cluster", "quorum", "etcd", "postgresql"])
def test_many_concurrent_tasks_respect_their_timeouts(frozen_url: str) -> None:
    """There are far more tasks than threads. If each task waited its turn, it would take 30 s.

    The margin is wide, because merely running so many tasks takes seconds on a busy machine.
    """
    measure = partial(seconds_in_tasks, CALLS["FairLock"], tasks=500)
    for limit in LIMITS:
        assert not overrun(measure, frozen_url, limit, margin_seconds=10)
