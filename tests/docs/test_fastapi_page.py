"""The service of ``docs/howto/fastapi.rst`` works as written, in several uvicorn processes.

``FENCEDLOCK_REQUESTS=20000 pytest -s tests/docs/test_fastapi_page.py`` sends more requests, and
shows their statuses.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import pytest

import fencedlock
from tests.docs.pages import DOCS, named_block
from tests.support.fixture_types import Connect
from tests.support.programs import ROOT
from tests.support.servers import LockServer, free_port
from tests.support.waiting import eventually

PAGE = DOCS / "howto" / "fastapi.rst"
REQUESTS = int(os.environ.get("FENCEDLOCK_REQUESTS", "500"))
ORDERS = 5
TTL_SECONDS = 2.0
MAX_SECONDS = 30.0
"""The request timeout: 2 s for the lock, 2 s for the lock server, and slack for a slow machine."""

pytest.importorskip("fastapi", reason="fastapi is not installed")
pytestmark = pytest.mark.skipif(not PAGE.exists(), reason="the documentation is not here")


class Service:
    """One uvicorn process."""

    def __init__(self, folder: Path, url: str) -> None:
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.killed = False
        self._log = (folder / f"log{self.port}").open("w+")
        _python, *arguments = named_block(PAGE, "fastapi-serve").split()
        self.process = subprocess.Popen(
            [
                *(sys.executable, *arguments, "--port", str(self.port), "--log-level", "warning"),
                # A request would fail if uvicorn closed an idle connection just as it is reused.
                *("--timeout-keep-alive", "600"),
            ],
            cwd=folder,
            env=os.environ
            | {
                "FENCEDLOCK_URL": f"{url}?ttl={TTL_SECONDS}",
                "PYTHONPATH": str(ROOT),
            },
            stderr=self._log,
        )
        eventually(self._answers)

    def _answers(self) -> bool:
        assert self.process.poll() is None, self.said()
        try:
            return httpx.get(f"{self.url}/docs").status_code == 200
        except httpx.HTTPError:
            return False

    def said(self) -> str:
        self._log.seek(0)
        return self._log.read()

    def kill(self) -> None:
        self.killed = True
        self.process.kill()

    def stop(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.process.terminate()
        self.process.wait(60)
        self._log.close()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[str], Service]]:
    (tmp_path / "shop.py").write_text(named_block(PAGE, "fastapi-service"))
    services: list[Service] = []

    def start(url: str) -> Service:
        services.append(Service(tmp_path, url))
        return services[-1]

    yield start
    for service in services:
        service.stop()


@pytest.mark.slow
def test_lock_errors_map_to_http_423_409_and_503(
    start: Callable[[str], Service],
    own_server: Callable[..., Any],
    connect: Connect,
    tmp_path: Path,
) -> None:
    server = own_server()
    service, client = start(server.url), connect(server.url, ttl=10)
    pay = f"{service.url}/orders/1/pay?amount=5"
    assert httpx.post(pay).json() == {"paid": 5}
    assert httpx.post(pay).json() == {"paid": 10}
    with client.RLock("orders/1"):
        busy = httpx.post(pay, timeout=MAX_SECONDS)
        assert (busy.status_code, busy.headers["Retry-After"]) == (423, "1")
    with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as db:
        db.execute("UPDATE fences SET token = token + 1000000000000")
    assert httpx.post(pay).status_code == 409
    server.kill()
    away = httpx.post(f"{service.url}/orders/2/pay?amount=5", timeout=MAX_SECONDS)
    assert (away.status_code, away.headers["Retry-After"]) == (503, "1")


@pytest.mark.parametrize("kind", ["async def", "def"])
def test_a_payment_succeeds_if_the_lock_is_lost_after_the_fence_check(
    kind: str,
    own_server: Callable[..., Any],
    connect: Connect,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The lock is lost between the check and the release, and the service starts twice."""
    server = own_server()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FENCEDLOCK_URL", server.url)
    code = named_block(PAGE, "fastapi-service")
    if kind == "def":
        dependency = named_block(PAGE, "fastapi-sync-dependency")
        assert code.count("OrderToken = ") == 1
        code = code.replace("OrderToken = ", f"{dependency}\n\nOrderToken = ")
    shop: dict[str, Any] = {"__name__": "shop"}
    exec(compile(code, "shop.py", "exec"), shop)
    client = connect(server.url)
    check = shop["fence"].check

    async def lose_after(db: Any, token: fencedlock.FencingToken) -> None:
        await check(db, token)
        assert client.force_release(token.lock) is not None

    monkeypatch.setattr(shop["fence"], "check", lose_after)

    async def pay() -> httpx.Response:
        transport = httpx.ASGITransport(shop["app"])
        async with (
            shop["lifespan"](shop["app"]),
            httpx.AsyncClient(transport=transport, base_url="http://shop") as http,
        ):
            return await http.post("/orders/1/pay?amount=5")

    for times in (1, 2):
        answer = asyncio.run(pay())
        assert (answer.status_code, answer.json()) == (200, {"paid": 5 * times})


@pytest.mark.slow
@pytest.mark.timeout(max(300, REQUESTS))
def test_no_payment_is_lost_when_workers_and_the_lock_server_fail(
    start: Callable[[str], Service], own_server: Callable[..., Any], tmp_path: Path
) -> None:
    server: LockServer = own_server(appendonly="yes")
    services = [start(server.url) for _ in range(3)]
    outcomes: Counter[int | str] = Counter()
    paid: Counter[int] = Counter()
    unknown: Counter[int] = Counter()
    slowest = 0.0

    async def send(http: httpx.AsyncClient, number: int, room: asyncio.Semaphore) -> None:
        nonlocal slowest
        async with room:
            order = number % ORDERS
            service = random.choice([each for each in services if not each.killed])
            begun = time.monotonic()
            try:
                got = await http.post(f"{service.url}/orders/{order}/pay?amount=1")
            except httpx.TransportError:
                assert service.killed, service.said()
                outcomes["killed"] += 1
                unknown[order] += 1
                return
            if service is not services[1]:  # that service is frozen for a while
                slowest = max(slowest, time.monotonic() - begun)
            outcomes[got.status_code] += 1
            assert got.status_code in (200, 409, 423, 503), got.text
            paid[order] += got.status_code == 200

    async def disturb() -> None:
        async def reached(fraction: float) -> None:
            while sum(outcomes.values()) < fraction * REQUESTS:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        await reached(0.2)
        services[0].kill()
        await reached(0.3)
        services[1].process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(1.5 * TTL_SECONDS)
        services[1].process.send_signal(signal.SIGCONT)
        await reached(0.5)
        await asyncio.to_thread(server.kill)
        await asyncio.to_thread(server.start)
        await reached(0.7)
        await asyncio.to_thread(lose_data, server)

    async def main() -> None:
        room = asyncio.Semaphore(20)
        async with httpx.AsyncClient(timeout=MAX_SECONDS, limits=httpx.Limits()) as http:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(disturb())
                for number in range(REQUESTS):
                    tasks.create_task(send(http, number, room))

    asyncio.run(main())
    print(f"{dict(outcomes)}, the slowest request took {slowest:.1f} s")
    assert sum(outcomes.values()) == REQUESTS
    assert slowest < MAX_SECONDS
    with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
        found = {int(order): amount for order, amount in db.execute("SELECT * FROM orders")}
    for order in range(ORDERS):
        assert paid[order] <= found[order] <= paid[order] + unknown[order]


def lose_data(server: Any) -> None:
    """Restart the lock server without its data."""
    server.kill()
    for file in server.folder.glob("appendonlydir/*"):
        file.unlink()
    server.start()
    with server.client() as raw:
        assert raw.dbsize() < ORDERS * 5
