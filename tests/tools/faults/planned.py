"""``--planned``: an operator maintains healthy servers, as docs/deployment/maintenance.rst says.

Each target lists its operations in ``planned_work``. They are nemeses that end only when the
servers are healthy again, and they run one at a time. The contenders give a call no reason to fail:
they take short turns with the contended locks, detach and keep none, and are not killed.
"""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.tools.faults.nemeses import EVERYBODY, Deed, Nemesis

if TYPE_CHECKING:
    from tests.tools.faults.run import Run

LEASE_SECONDS = 15.0
"""Longer than the timeout of the calls, so that a release that the servers undo fails a call."""

DETECTION_MS = 5000
"""When Sentinel and Cluster declare a master dead. A busy machine must not cause a failover."""

PAUSE_SECONDS = (1.0, 2.0)
"""The shortest and the longest pause between two operations."""


def operation(name: str, steps: Callable[[Run, random.Random], None]) -> Nemesis:
    """Return a nemesis for work that leaves nothing to repair."""

    def deed(run: Run, rng: random.Random) -> Deed:
        yield EVERYBODY
        steps(run, rng)
        yield ()

    return Nemesis(name, deed, (0, 0))
