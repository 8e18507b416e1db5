"""The types that :meth:`fencedlock.Client.statistics` returns.

To export the metrics, use :class:`fencedlock.contrib.prometheus.Collector` or
:func:`fencedlock.contrib.opentelemetry.instrument`.
"""

from fencedlock._runtime.statistics import BOUNDS, METRICS, Event, Sample, Statistics

__all__ = ["BOUNDS", "METRICS", "Event", "Sample", "Statistics"]
