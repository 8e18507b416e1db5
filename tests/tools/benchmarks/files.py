"""Times a write with FileFence, in turns with the recipe that it has replaced.

Usage: python -m tests.tools.benchmarks.files
"""

import argparse
import itertools
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from fencedlock import FencingToken
from fencedlock.fencing.file import FileFence
from tests.support.file_recipe import update_file
from tests.tools.benchmarks.tables import Table, median_cell, ratio

SIZES = {"1 kB": 10**3, "100 MB": 10**8}

# Both read the file and write it back.
CONTESTANTS = {
    "FileFence": lambda path, token: FileFence(path).update(token, lambda data: data),
    "the recipe": lambda path, token: update_file(path, token, lambda text: text),
}

_numbers = itertools.count(1)


def milliseconds_per_write(write, path, seconds):
    began_at = time.perf_counter()
    count = 0
    while True:
        write(path, FencingToken("report", next(_numbers)))
        count += 1
        elapsed = time.perf_counter() - began_at
        if elapsed >= seconds:
            return 1000 * elapsed / count


def measure(folder, rounds, seconds):
    table = Table("files", ["Milliseconds per write", *CONTESTANTS, "Ratio"])
    for label, size in SIZES.items():
        path = folder / label
        path.write_bytes(b"x" * size)
        for write in CONTESTANTS.values():
            milliseconds_per_write(write, path, 0)  # a warm-up
        times = defaultdict(list)
        for contestant, write in [*CONTESTANTS.items()] * rounds:
            times[contestant].append(milliseconds_per_write(write, path, seconds))
        table.rows.append([label, *map(median_cell, times.values()), ratio(*times.values())])
    return table


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.files", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--rounds", type=int, default=9, help="rounds (default: %(default)s)")
    parser.add_argument(
        "--seconds", type=float, default=0.5, help="length of one run (default: %(default)s)"
    )
    parser.add_argument("--folder", help="a folder on the disk to measure (default: temporary)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        measure(Path(folder), options.rounds, options.seconds).show()


if __name__ == "__main__":
    main()
