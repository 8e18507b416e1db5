"""A Windows process and a Linux process use one lock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest

import fencedlock
import fencedlock.asyncio
from tests.support.fixture_types import Connect
from tests.support.linux_host import LINUX_PROGRAMS
from tests.support.servers import LockServer, start_server
from tests.support.waiting import eventually
from tests.tools.wine.counting import NAME, count, increment

pytestmark = pytest.mark.skipif(not LINUX_PROGRAMS, reason="needs Windows and Linux: run .ci/wine")

TIMES = 100


def count_in_a_task(url: str, folder: Path, times: int) -> None:
    async def main(client: fencedlock.Client) -> None:
        assert type(asyncio.get_running_loop()).__name__ == "ProactorEventLoop"
        for _ in range(times):
            async with fencedlock.asyncio.FairLock(NAME, client=client) as token:
                increment(folder, token)

    with fencedlock.connect(url) as client:
        asyncio.run(main(client))


@pytest.mark.parametrize("kind", ["valkey", "etcd35", "sentinel", "cluster", "quorum"])
def test_windows_and_linux_processes_exclude_each_other(
    kind: str, own_server: Callable[..., LockServer], connect: Connect, tmp_path: Path
) -> None:
    """A thread and a task on Windows, each with its own client, and a process on Linux."""
    url = own_server(kind).url
    client = connect(url)
    (tmp_path / "counter").write_text("0")
    command = [LINUX_PROGRAMS["python"], "-m", "tests.tools.wine.counting", url, str(tmp_path)]
    ways = (count, count_in_a_task)
    with ThreadPoolExecutor() as threads:
        with fencedlock.FairLock(NAME, client=client):  # so that all three begin together
            linux = start_server([*command, str(TIMES)], tmp_path / "log")
            windows = [threads.submit(way, url, tmp_path, TIMES) for way in ways]
            eventually(lambda: len(client.inspect(NAME).waiters) == 3)
        assert linux.wait() == 0
        for each in windows:
            each.result()
    assert int((tmp_path / "counter").read_text()) == 3 * TIMES
    words = (tmp_path / "turns").read_text().split()
    systems, tokens = words[::2], list(map(int, words[1::2]))
    assert (systems.count("linux"), systems.count("win32")) == (TIMES, 2 * TIMES)
    assert set(systems[:3]) == {"linux", "win32"}
    assert all(earlier < later for earlier, later in pairwise(tokens))
