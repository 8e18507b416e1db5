"""The program that runs this checkout's cases with the fencedlock that ``PYTHONPATH`` names.

Its argument is a folder for the bytecode of child processes. It prints where its fencedlock is, and
then answers each line of JSON with another one. An object prepares a row, a list times one of the
row's two calls, and ``null`` cleans up.
"""

import json
import logging
import os
import sys
from pathlib import Path

import fencedlock

sys.path.insert(0, str(Path(__file__).parents[4]))

from tests.tools.benchmarks.breadth.cases import Bench, Call, Cost
from tests.tools.benchmarks.breadth.rows import ROWS


def cost_per_call(call: Call, block_seconds: float) -> Cost:
    """Repeat the call for about this long, and at least once."""
    began = Cost.so_far()
    done = 0
    count = 1
    while True:
        for _ in range(count):  # Reading the clocks takes longer than the shortest calls.
            result = call()
        if isinstance(result, Cost):
            return result
        done += count
        cost = Cost.so_far().since(began)
        if cost.seconds >= block_seconds:
            return Cost(cost.seconds / done, cost.cpu_seconds / done)
        count = done


def main() -> None:
    logging.getLogger("fencedlock").setLevel(logging.ERROR)  # The servers persist nothing.
    # Without a cache, a short program would spend most of its time in the compiler.
    os.environ.update(PYTHONPYCACHEPREFIX=sys.argv[1], PYTHONDONTWRITEBYTECODE="")
    print(json.dumps(fencedlock.__file__), flush=True)
    orders = map(json.loads, sys.stdin)
    for place in orders:
        row = ROWS[place["label"]]
        with Bench(row.server, place["url"], place["database"], row.size) as bench:
            calls = row.prepare(bench)
            print("null", flush=True)
            while order := next(orders, None):
                side, block_seconds = order
                print(json.dumps(cost_per_call(calls[side], block_seconds)), flush=True)
        print("null", flush=True)


if __name__ == "__main__":
    main()
