"""OpenTelemetry's metrics for several clients and providers."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

import fencedlock
from fencedlock import Client
from fencedlock.contrib.opentelemetry import instrument
from tests.support.fixture_types import Connect
from tests.support.programs import ROOT
from tests.support.waiting import eventually


def measure(*clients: Client) -> InMemoryMetricReader:
    """Instrument the clients with a new provider, and return its reader."""
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    for client in clients:
        instrument(client, meter_provider=provider)
    return reader


def values(reader: Any, name: str) -> list[float]:
    metrics = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    return [point.value for each in metrics if each.name == name for point in each.data.data_points]


def test_a_provider_reports_the_sum_of_its_own_clients(connect: Connect, name: str) -> None:
    first, second = connect("memory://"), connect("memory://")
    both, only_first = measure(first, second, second), measure(first)
    with fencedlock.Lock(name, client=first), fencedlock.Lock(f"{name}/2", client=second):
        assert values(both, "fencedlock.held") == [2]
        assert values(only_first, "fencedlock.held") == [1]
    assert values(both, "fencedlock.hold.duration.count") == [2]
    with pytest.raises(fencedlock.LockLostError), fencedlock.Lock(name, client=second):
        second.force_release(name)
    eventually(lambda: values(both, "fencedlock.lost") == [1])
    assert values(only_first, "fencedlock.lost") == [0]


def test_the_oldest_wait_of_several_clients_is_their_maximum(connect: Connect, name: str) -> None:
    clients = [connect("memory://") for _ in range(3)]
    reader = measure(*clients)

    def wait(client: Client) -> None:
        with fencedlock.Lock(name, client=client):
            pass

    def oldest_wait() -> float:
        samples = [each for client in clients for each in client.statistics().samples()]
        return max(each.value for each in samples if each.name == "oldest_wait_seconds")

    with ThreadPoolExecutor(2) as threads, fencedlock.Lock(name, client=clients[0]):
        threads.map(wait, clients[1:])
        eventually(lambda: values(reader, "fencedlock.waiting") == [2])
        before = oldest_wait()
        (reported,) = values(reader, "fencedlock.oldest_wait")
        assert before <= reported <= oldest_wait()


def test_the_oldest_hold_of_several_clients_is_their_maximum(connect):
    clients = [connect("memory://") for _ in range(2)]
    reader = measure(*clients)
    began = time.monotonic()
    with fencedlock.Lock("a", client=clients[0]), fencedlock.Lock("b", client=clients[1]):
        eventually(lambda: values(reader, "fencedlock.oldest_hold")[0] > 0.2)
        assert values(reader, "fencedlock.oldest_hold")[0] <= time.monotonic() - began
    assert values(reader, "fencedlock.oldest_hold") == [0]


PROGRAM = """
import fencedlock
from fencedlock.contrib.opentelemetry import instrument
from opentelemetry.metrics import get_meter_provider, set_meter_provider
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

reader = InMemoryMetricReader()
provider = MeterProvider([reader])
a, b = fencedlock.configure("memory://"), fencedlock.connect("memory://")
{steps}
with fencedlock.Lock("a", client=a), fencedlock.Lock("b", client=b):
    for metric in reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics:
        if metric.name == "fencedlock.held":
            print([point.value for point in metric.data.data_points])
"""


@pytest.mark.parametrize(
    "steps",
    [
        "instrument(a); set_meter_provider(provider); instrument(b)",
        "instrument(a, meter_provider=provider); instrument(b); set_meter_provider(provider)",
        (
            "instrument(a, meter_provider=get_meter_provider()); set_meter_provider(provider); "
            "instrument(b, meter_provider=provider)"
        ),
        "set_meter_provider(provider); instrument(); b = fencedlock.configure('memory://')",
    ],
    ids=["set between", "set last", "passed before it is set", "new default client"],
)
def test_the_global_provider_reports_all_of_its_clients(steps: str) -> None:
    command = [sys.executable, "-c", PROGRAM.format(steps=steps)]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert ended.stdout == "[2]\n", ended.stderr
