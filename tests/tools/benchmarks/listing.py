"""Measures how long ``locks()`` takes for many held locks, on a server that is 1 ms away.

Usage: python -m tests.tools.benchmarks.listing [--against CHECKOUT] [SERVER ...]
"""

import argparse
import re
import statistics
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import fencedlock
from tests.support.programs import ROOT
from tests.support.waiting import eventually
from tests.tools.benchmarks.link import delayed
from tests.tools.benchmarks.servers import new_postgresql, new_server
from tests.tools.benchmarks.tables import Table, ratio

SERVERS = ["redis", "cluster", "quorum", "postgresql", "etcd"]
CASES = [(100, 1), (1000, 1), (1000, 200)]
"""The numbers of locks and of clients that hold them. The latter matters only on etcd."""

_PORT = re.compile(r"(?<=127\.0\.0\.1:)\d+")

LIST = """
import sys, time, fencedlock
client = fencedlock.connect(sys.argv[1])
list(client.locks("none"))
began_at = time.perf_counter()
assert len(list(client.locks())) == int(sys.argv[2])
print(time.perf_counter() - began_at)
"""


def seconds_to_list(checkout, url, count):
    command = [sys.executable, "-c", LIST, url, str(count)]
    return float(subprocess.check_output(command, cwd=checkout))


def announce(nodes, distant):
    """Make the nodes of a cluster name their distant ports."""
    for node in nodes:
        with node.node_client() as raw:
            raw.config_set("cluster-announce-port", distant[node.port])
    for node in nodes:
        with node.node_client() as raw:
            eventually(lambda: all(f":{port}@" in named_by(raw) for port in distant.values()))


def named_by(raw):
    return str(raw.execute_command("CLUSTER", "NODES"))


def measure(family, count, holders, checkouts, rounds):
    """Return the times of each checkout."""
    with ExitStack() as stack:
        start = new_postgresql(with_pooler=False) if family == "postgresql" else new_server(family)
        server = stack.enter_context(start)
        url = server.url
        clients = [stack.enter_context(fencedlock.connect(url, ttl=20)) for _ in range(holders)]
        for number in range(count):
            lock = fencedlock.Lock(str(number), client=clients[number % holders])
            stack.enter_context(lock.within(60))
        nodes = server.nodes if family == "cluster" else []
        ports = [node.port for node in nodes] or list(map(int, _PORT.findall(url)))
        distant = dict(zip(ports, stack.enter_context(delayed(ports, 0.001)), strict=True))
        announce(nodes, distant)
        url = _PORT.sub(lambda port: str(distant[int(port[0])]), url)
        turns = [[seconds_to_list(each, url, count) for each in checkouts] for _ in range(rounds)]
    return list(zip(*turns, strict=True))


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.benchmarks.listing", description="Measure locks()."
    )
    parser.add_argument("servers", nargs="*", default=SERVERS, help=f"any of {SERVERS}")
    parser.add_argument("--against", type=Path, default=ROOT, help="another checkout")
    parser.add_argument("--rounds", type=int, default=3, help="rounds (default: %(default)s)")
    options = parser.parse_args()
    table = Table("listing", ["Server", "Locks", "Clients", "Seconds", "The other", "Ratio"])
    for family in options.servers:
        for count, holders in CASES if family == "etcd" else CASES[:2]:
            times = measure(family, count, holders, [ROOT, options.against], options.rounds)
            medians = [f"{statistics.median(each):.3f}" for each in times]
            table.rows.append([family, str(count), str(holders), *medians, ratio(*times)])
    table.show()


if __name__ == "__main__":
    main()
