"""The statistics of a client for prometheus_client: ``REGISTRY.register(Collector())``."""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client import Metric, registry

from fencedlock.client import Client
from fencedlock.connecting import default_client
from fencedlock.runtime.statistics import BOUNDS, METRICS


class Collector(registry.Collector):
    """Turns the statistics of a client on, and reads them at each scrape.

    For ``groups``, see :meth:`fencedlock.Client.statistics`.
    """

    def __init__(self, client: Client | None = None, *, groups: Iterable[str] = ()) -> None:
        self._statistics = (client or default_client()).statistics(groups)

    def collect(self) -> Iterable[Metric]:
        metrics = {
            name: Metric(f"fencedlock_{name}", text, kind) for name, (kind, text) in METRICS.items()
        }
        for name, labels, value, buckets in self._statistics.samples():
            metric = metrics[name]
            for bound, count in zip((*BOUNDS, "+Inf"), buckets, strict=False):
                metric.add_sample(f"{metric.name}_bucket", {**labels, "le": str(bound)}, count)
            if buckets:
                metric.add_sample(f"{metric.name}_count", labels, buckets[-1])
            suffix = {"histogram": "_sum", "counter": "_total"}.get(metric.type, "")
            metric.add_sample(metric.name + suffix, labels, value)
        return metrics.values()
