"""Fenced counters lose no update when holders are frozen or killed and responses are dropped.

Set ``FENCEDLOCK_COUNT_SECONDS=600`` for a longer run. Pass ``-rP`` to see the outcomes and the
overhead of a check.
"""

import itertools
import multiprocessing
import os
import random
import signal
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from tests.fencing.counters import COUNTERS, SQL
from tests.fencing.stores import Database
from tests.support.fixture_types import Connect
from tests.support.proxy import LOSE, Proxy
from tests.support.waiting import eventually

SECONDS = float(os.environ.get("FENCEDLOCK_COUNT_SECONDS", "0"))
CUT_FRACTION = 0.005


def count(kind: str, database: Database, url: str, name: str, log: Path) -> None:
    """Increment forever, and log each token with the new count or the exception class."""
    lock, counter = fencedlock.FairLock(name, client=fencedlock.connect(url, ttl=1)), None
    with log.open("a", buffering=1) as lines:

        def change(count: int) -> int:
            time.sleep(0.02)  # so that most faults come between the read and the write
            return count + 1

        while True:
            with suppress(fencedlock.LockLostError), lock as token:
                try:
                    lines.write(f"{int(token)} begun\n")
                    counter = counter or COUNTERS[kind](kind, database)
                    lines.write(f"{int(token)} {counter.update(token, change)}\n")
                except Exception as error:
                    lines.write(f"{int(token)} {type(error).__name__}\n")
                    if counter is not None:
                        with suppress(Exception):
                            counter.close()
                    counter = None


def behind_a_proxy(database: Database, stack: ExitStack) -> Database:
    """Return the settings for the same database behind a proxy that drops some responses."""
    if "path" in database:
        return database
    target = database.get("unix_socket") or f"{database.get('host')}/.s.PGSQL.5432"
    wire = stack.enter_context(closing(Proxy(int(database.get("port", 0)) or target)))

    def cut(_reply: bytes) -> str | None:
        if random.random() > CUT_FRACTION:
            return None
        wire.cut()
        return LOSE

    wire.reply_rule = cut
    moved: Any = {**database, "host": "127.0.0.1", "port": wire.port}
    return {key: value for key, value in moved.items() if key != "unix_socket"}


@pytest.mark.timeout(300 + SECONDS)
@pytest.mark.parametrize("kind", COUNTERS)
@pytest.mark.expensive(cases=2)
def test_no_update_is_lost(
    kind: str,
    new_database: Callable[[str], Database],
    request: pytest.FixtureRequest,
    connect: Connect,
    name: str,
    tmp_path: Path,
) -> None:
    server = request.getfixturevalue("etcd_server" if kind == "etcd" else "server")
    client, database = connect(server.url), {"port": str(server.port)}
    if kind not in ("redis", "etcd"):
        database = new_database(kind.partition(" ")[0])
    log, spawn = tmp_path / "log", multiprocessing.get_context("spawn")
    log.touch()

    def outcomes() -> dict[int, str]:
        return {
            int(token): said for token, said in map(str.split, log.read_text().split("\n")[:-1])
        }

    def wait_for_counts() -> None:
        with log.open() as lines:
            lines.seek(0, os.SEEK_END)
            for _ in range(10):
                eventually(lambda: lines.readline()[-2:-1].isdigit(), 120)

    def holder() -> int:
        return int(eventually(lambda: client.inspect(name).holder).split("/")[1])

    with closing(COUNTERS[kind](kind, database)) as counter:
        if isinstance(counter, SQL):
            counter.store.prepare()
        with ExitStack() as stack:
            arguments = kind, behind_a_proxy(database, stack), server.url, name, log

            def start() -> None:
                process = spawn.Process(target=count, args=arguments)
                process.start()
                stack.callback(process.join)
                stack.callback(process.kill)

            start()
            start()
            until, rounds = time.monotonic() + SECONDS, 0
            while not rounds or time.monotonic() < until:
                rounds += 1
                start()
                wait_for_counts()
                os.kill(frozen := holder(), signal.SIGSTOP)
                eventually(lambda: holder() != frozen)
                time.sleep(random.random())  # the next holder may or may not have written by then
                os.kill(frozen, signal.SIGCONT)
                wait_for_counts()
                os.kill(holder(), signal.SIGKILL)
            wait_for_counts()
        found = outcomes()
        counts = [int(said) for _, said in sorted(found.items()) if said.isdigit()]
        refused = list(found.values()).count("StaleTokenError")
        assert counts == sorted(set(counts)), "an update was lost, or a stale one was written"
        last = fencedlock.RLock(name, client=client)
        last.acquire()
        token = last.token
        assert counts[-1] <= counter.update(token, lambda count: count) <= len(found) - refused
        seconds: dict[bool, list[float]] = {True: [], False: []}
        for _, fenced in itertools.product(range(30), seconds):
            begun = time.perf_counter()
            counter.update(token, lambda count: count + 1, fenced=fenced)
            seconds[fenced].append(time.perf_counter() - begun)
        last.release()
        with pytest.raises(fencedlock.StaleTokenError):
            counter.update(fencedlock.FencingToken(name, max(found)), lambda count: count)
    cost = statistics.median(seconds[True]) / statistics.median(seconds[False])
    print(f"{kind}: {rounds} freezes and kills, {len(counts)} of {len(found)} updates confirmed,")
    print(f"{refused} refused as stale; an update takes {cost:.2f} times as long with the fence")
