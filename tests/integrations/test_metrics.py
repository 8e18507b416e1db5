"""``Client.statistics()`` and its export to Prometheus and OpenTelemetry."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
import pytest

import fencedlock
from fencedlock import Client
from fencedlock._runtime import statistics
from fencedlock.fencing.memory import MonotonicFence
from tests.support.contenders import visit
from tests.support.fixture_types import Connect, NewRedis, ServerOf
from tests.support.programs import ROOT
from tests.support.servers import free_port, start_server
from tests.support.waiting import eventually

FOLDER = ROOT / "docs" / "metrics"


def total(client: Client, name: str, **labels: str) -> float:
    found = [
        each
        for each in client.statistics().samples()
        if each.name == name and labels.items() <= each.labels.items()
    ]
    return sum(each.buckets[-1] if each.buckets else each.value for each in found)


def test_threads_tasks_and_permits_are_counted_by_group(client: Client, name: str) -> None:
    visit(fencedlock.RLock(name, client=client))
    client.statistics(["gpu/*"])

    async def in_vain() -> bool:
        return await fencedlock.asyncio.RLock(name, client=client).acquire(False)

    with (
        fencedlock.RLock(name, client=client),
        fencedlock.RLock(name, client=client),
        fencedlock.Semaphore(f"gpu/{name}", client=client),
    ):
        assert not asyncio.run(in_vain())
        assert total(client, "held") == 2
    assert [
        total(client, "acquire_duration_seconds", outcome=each) for each in ("acquired", "busy")
    ] == [2, 1]
    assert total(client, "hold_duration_seconds", kind="semaphore", group="gpu/*") == 1
    assert name not in repr(client.statistics().samples())


def test_locks_on_postgresql_are_counted(server_of: ServerOf, connect: Connect, name: str) -> None:
    client = connect(server_of("postgresql").url)
    client.statistics()
    with fencedlock.Lock(name, client=client):
        assert not fencedlock.Lock(name, client=client).acquire(False)
        assert total(client, "held") == 1
    assert total(client, "acquire_duration_seconds", outcome="acquired") == 1
    assert total(client, "acquire_duration_seconds", outcome="busy") == 1
    assert total(client, "hold_duration_seconds", kind="lock") == 1


def test_an_observer_that_blocks_and_raises_does_not_affect_locks(
    client: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(statistics, "MAX_EVENTS", 2)

    def observer(_event: object) -> None:
        visit(fencedlock.FairLock(name, client=client))
        raise SystemExit

    client.statistics().observe(observer)
    with fencedlock.Lock(name, client=client):
        for _ in range(6):
            assert not fencedlock.Lock(name, client=client).acquire(timeout=0.002)
    eventually(lambda: total(client, "observer_errors") == 6)
    assert total(client, "lost") == 0


@pytest.mark.parametrize("change", ["close", "configure"])
def test_the_metrics_of_the_default_client_include_the_holds_of_a_former_one(
    change: str, name: str
) -> None:
    from prometheus_client import CollectorRegistry

    from fencedlock.contrib.prometheus import Collector

    first = fencedlock.configure("memory://")
    registry = CollectorRegistry()
    registry.register(Collector())
    lock = fencedlock.RLock(name)
    lock.acquire()
    first.close() if change == "close" else fencedlock.configure("memory://")
    with fencedlock.default_client() as second, fencedlock.RLock(f"{name}/other"):
        assert second is not first
        assert registry.get_sample_value("fencedlock_held", {"kind": "lock", "group": "other"}) == 2
        second.force_release(name)
        with pytest.raises(fencedlock.LockLostError):
            lock.release()
    assert registry.get_sample_value("fencedlock_lost_total", {"group": "other"}) == 1
    first.close()


FORK_AFTER_CLOSE = """
import os, fencedlock
from fencedlock.contrib.prometheus import Collector
client = fencedlock.configure("memory://")
Collector()
with fencedlock.Lock("a"):
    pass
client.close()
if os.fork() == 0:
    samples = client.statistics().samples()
    print(sum(each.buckets[-1] for each in samples if each.buckets), flush=True)
    os._exit(0)
os.wait()
"""


def test_a_forked_child_does_not_continue_the_counts_of_a_closed_default_client() -> None:
    output = subprocess.check_output([sys.executable, "-c", FORK_AFTER_CLOSE], cwd=ROOT, text=True)
    assert output == "0\n"


def test_opentelemetry_gets_counters_and_a_span_for_a_wait(client: Client, name: str) -> None:
    from opentelemetry.sdk.metrics import MeterProvider
    from opentelemetry.sdk.metrics.export import InMemoryMetricReader
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    from fencedlock.contrib.opentelemetry import instrument

    reader: Any = InMemoryMetricReader()
    spans, tracers = InMemorySpanExporter(), TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(spans))
    instrument(client, meter_provider=MeterProvider([reader]), tracer_provider=tracers)
    with (
        tracers.get_tracer("test").start_as_current_span("request") as request,
        fencedlock.Lock(name, client=client),
    ):
        fencedlock.Lock(name, client=client).acquire(timeout=0.02)
        (span,) = eventually(spans.get_finished_spans)
    assert (span.parent, span.attributes["fencedlock.outcome"]) == (
        request.get_span_context(),
        "busy",
    )
    assert span.end_time - span.start_time > 0.019e9
    metrics = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    assert {each.name: each.data.data_points[0].value for each in metrics}[
        "fencedlock.hold.duration.count"
    ] == 1


@pytest.fixture
def prometheus(tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Starts a Prometheus with a scrape job for each client. Waits and holds are long at 20 s."""
    from prometheus_client import CollectorRegistry, start_http_server

    from fencedlock.contrib.prometheus import Collector

    program = shutil.which("prometheus") or pytest.skip("the system has no prometheus")

    def start(**clients: Client) -> Any:
        jobs, address = [], f"127.0.0.1:{free_port()}"
        for job, client in clients.items():
            (registry := CollectorRegistry()).register(Collector(client))
            served = stack.enter_context(start_http_server(0, "127.0.0.1", registry)[0])
            stack.callback(served.shutdown)
            jobs.append(
                {
                    "job_name": job,
                    "static_configs": [{"targets": [f"127.0.0.1:{served.server_port}"]}],
                }
            )
        rules = (FOLDER / "alerts.yml").read_text()
        (tmp_path / "rules").write_text(rules.replace("> 60", "> 20").replace("> 3600", "> 20"))
        each_second = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        settings = {"global": each_second, "rule_files": ["rules"], "scrape_configs": jobs}
        (tmp_path / "settings").write_text(json.dumps(settings))
        options = [
            "--config.file=settings",
            "--storage.tsdb.path=data",
            f"--web.listen-address={address}",
        ]
        process = start_server([program, *options], tmp_path / "log", cwd=tmp_path)
        stack.enter_context(process)
        stack.callback(process.kill)
        http = stack.enter_context(
            httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=60)
        )

        def query(text: str) -> Any:
            threading.Event().wait(0.1)
            with suppress(httpx.TransportError, json.JSONDecodeError):  # it is starting
                return http.get("/api/v1/query", params={"query": text}).json()["data"]["result"]
            return []

        return query

    with ExitStack() as stack:
        yield start


def test_alerts_fire_only_on_faults_and_dashboard_panels_have_data(
    prometheus: Callable[..., Any],
    client: Client,
    connect: Connect,
    own_server: NewRedis,
    name: str,
) -> None:
    server, fence = own_server(), MonotonicFence()
    troubled = connect(server.url, ttl=5)
    query = prometheus(healthy=client, troubled=troubled)

    def firing(job: str) -> set[str]:
        visit(fencedlock.RLock(name, client=client))
        return {each["metric"]["alertname"] for each in query(f'ALERTS{{job="{job}"}}')}

    eventually(
        lambda: (
            not firing("healthy")
            and len(query("count_over_time(fencedlock_lost_total[1m]) > 3")) == 2
        )
    )
    assert not query("ALERTS")
    lock = fencedlock.RLock("x", client=troubled)
    with suppress(fencedlock.LockLostError), lock as stale:
        troubled.force_release("x")
    with (
        suppress(fencedlock.StaleTokenError, fencedlock.LockLostError),
        ThreadPoolExecutor() as other,
        lock as token,
    ):
        other.submit(visit, lock)
        eventually(lambda: {"LockWaitIsLong", "LockHoldIsLong"} <= firing("troubled"))
        server.freeze()
        with pytest.raises(fencedlock.BackendUnavailableError):
            fencedlock.Lock("y", client=troubled).acquire(timeout=0.1)
        lock.lost.wait()
        server.thaw()
        assert not firing("healthy")  # a stale token is counted by every client of the process
        fence.check(token)
        fence.check(stale)
    eventually(
        lambda: (
            firing("troubled")
            >= {
                "LockLost",
                "LockAbandoned",
                "LockRenewalsFail",
                "StaleTokenRefused",
                "LockAcquisitionsFail",
            }
        )
    )
    for panel in json.loads((FOLDER / "dashboard.json").read_text())["panels"]:
        assert query(panel["targets"][0]["expr"]), panel["title"]


WORKERS = """
import contextlib, multiprocessing, os, sys, fencedlock
from fencedlock.contrib.prometheus import Collector
from fencedlock.testing import lose
clients = [fencedlock.connect("memory://?per_worker=true") for _ in range(2)]
for client in clients * 2:
    collector = Collector(client)

def work():
    for client in clients:
        with contextlib.suppress(fencedlock.LockLostError), fencedlock.Lock("a", client=client):
            lose("a")
        with fencedlock.Lock("a", client=client):
            pass

work()
if not os.fork():  # a worker that exits
    work()
    sys.exit()
os.wait()
if not os.fork():  # a job of RQ
    work()
    collector.flush()
    os._exit(0)
os.wait()
child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
os.fork()  # a worker that runs concurrently with its parent
with fencedlock.Lock("b", client=clients[0]):
    sys.stdin.read()
"""


def test_prometheus_multiprocess_mode_sums_the_counts_of_workers(tmp_path: Path) -> None:
    multiprocess = pytest.importorskip("prometheus_client.multiprocess")

    def scraped() -> list[float]:
        # prometheus_client can't read a file that is just being created.
        files = [str(each) for each in tmp_path.iterdir() if each.stat().st_size]
        metrics = multiprocess.MultiProcessCollector.merge(files)
        samples = [each for metric in metrics for each in metric.samples]
        names = ("lost_total", "acquire_duration_seconds_count", "held")
        return [
            sum(each.value for each in samples if each.name == f"fencedlock_{name}")
            for name in names
        ]

    environment = os.environ | {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    with subprocess.Popen([sys.executable, "-c", WORKERS], env=environment, stdin=subprocess.PIPE):
        eventually(lambda: scraped() == [8, 18, 2])
    eventually(lambda: scraped() == [8, 18, 0])
