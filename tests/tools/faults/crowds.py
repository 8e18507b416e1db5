"""``--crowded``: makes a few contenders use the library's code paths for many waiters."""

from fencedlock._backends.etcd.backend import EtcdBackend
from fencedlock._core.backend import Backend

VARIABLE = "FENCEDLOCK_FAULTS_CROWDED"
"""Tells the processes of a fault run."""


def lower_thresholds() -> None:
    """Let one claim fill a local queue."""
    Backend.waiters_per_queue = EtcdBackend.waiters_per_queue = 1
