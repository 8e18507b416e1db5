"""The statistics of a client for OpenTelemetry, and a span for each acquisition that has waited."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

from opentelemetry import metrics, trace

from fencedlock._api.client import Client
from fencedlock._api.connecting import default_client
from fencedlock.statistics import METRICS, Event

__all__ = ["instrument"]


def instrument(
    client: Client | None = None,
    *,
    groups: Iterable[str] = (),
    meter_provider: metrics.MeterProvider | None = None,
    tracer_provider: trace.TracerProvider | None = None,
) -> None:
    """Report the statistics of a client, and its waits within sampled traces. Call it once.

    OpenTelemetry can't read a histogram on demand, so each is two counters, ``.count`` and
    ``.sum``. For ``groups``, see :meth:`fencedlock.Client.statistics`.
    """
    statistics = (client or default_client()).statistics(groups)
    meter = metrics.get_meter("fencedlock", meter_provider=meter_provider)
    tracer = trace.get_tracer("fencedlock", tracer_provider=tracer_provider)

    def read(name: str, suffix: str, _options: object) -> list[metrics.Observation]:
        return [
            metrics.Observation(each.buckets[-1] if suffix == ".count" else each.value, each.labels)
            for each in statistics.samples()
            if each.name == name
        ]

    def add_span(event: Event) -> None:
        if (
            event.outcome != "lost"
            and trace.get_current_span().get_span_context().trace_flags.sampled
        ):
            attributes = {
                f"fencedlock.{key}": getattr(event, key) for key in ("lock", "kind", "outcome")
            }
            began_ns = int((event.at - event.seconds) * 1e9)
            span = tracer.start_span(
                "fencedlock.acquire", attributes=attributes, start_time=began_ns
            )
            span.end(int(event.at * 1e9))

    for name, (kind, text) in METRICS.items():
        create: Any = (
            meter.create_observable_gauge if kind == "gauge" else meter.create_observable_counter
        )
        short = name.removesuffix("_seconds").replace("_duration", ".duration")
        for suffix in (".count", ".sum") if kind == "histogram" else ("",):
            unit = "s" if short != name and suffix != ".count" else ""
            create(f"fencedlock.{short}{suffix}", [partial(read, name, suffix)], unit, text)
    statistics.observe(add_span)
