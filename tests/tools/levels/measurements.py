"""What is known about each case, and the files that keep it."""

import os
import pickle
from array import array
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Measurement:
    """One run of one case."""

    case: str
    outcome: str
    """``passed``, ``skipped`` or ``failed``."""
    cpu_seconds: float
    """The CPU time of the test's process, and of the children that have ended."""
    seconds: float
    flags: array[int]
    """The places that the case has reached. See ``recorder.py``."""
    kinds: frozenset[str]
    """The kinds of lock server that it has used."""
    injects_fault: bool
    runs_worker: bool

    @property
    def cost(self) -> float:
        """The seconds of one core that the case takes. A core serves about four test processes."""
        return max(self.cpu_seconds, self.seconds / 4)


def save(measurement: Measurement, folder: Path) -> None:
    """Add a measurement to this process's file in the folder."""
    with (folder / f"{os.getpid()}.pickle").open("ab") as file:
        file.write(pickle.dumps(measurement))


def load(folder: Path) -> dict[str, Measurement]:
    """Return the latest measurement of each case."""
    latest = {}
    for path in sorted(folder.glob("*.pickle"), key=lambda path: path.stat().st_mtime):
        with path.open("rb") as file:
            while file.peek(1):
                measurement = pickle.load(file)
                latest[measurement.case] = measurement
    return latest
