"""The types of what :meth:`fencedlock.Client.statistics` returns.

``BOUNDS`` has the upper bounds of the histogram buckets in seconds, and ``METRICS`` has the type
and the description of each metric. To export the metrics, see :mod:`fencedlock.contrib.prometheus`
and :mod:`fencedlock.contrib.opentelemetry`.
"""

from fencedlock._exports import claim_names as _claim_names
from fencedlock._runtime.statistics import BOUNDS, METRICS, Event, Sample, Statistics

__all__ = ["BOUNDS", "METRICS", "Event", "Sample", "Statistics"]

_claim_names(__name__, __all__, globals())
