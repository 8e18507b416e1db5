"""A program that increments the number in a file under a lock, on either system.

Usage: python -m tests.tools.wine.counting URL FOLDER TIMES
"""

from __future__ import annotations

import sys
from pathlib import Path

import fencedlock

NAME = "counter"


def increment(folder: Path, token: fencedlock.FencingToken) -> None:
    """Read, add one, and write. Without a lock, concurrent calls lose updates."""
    counter = folder / "counter"
    counter.write_text(str(int(counter.read_text()) + 1))
    with (folder / "turns").open("a") as turns:
        turns.write(f"{sys.platform} {int(token)}\n")


def count(url: str, folder: Path, times: int) -> None:
    with fencedlock.connect(url) as client:
        for _ in range(times):
            with fencedlock.FairLock(NAME, client=client) as token:
                increment(folder, token)


if __name__ == "__main__":
    count(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
