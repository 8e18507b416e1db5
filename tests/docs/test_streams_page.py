"""The recipes ``docs/examples/recipes/streaming*.py``, with clients that disconnect.

``pytest -s tests/docs/test_streams_page.py`` shows how soon the permits are free.
"""

import asyncio
import itertools
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, TIMEOUT_SECONDS
from tests.support.fixture_types import Connect, NewServer
from tests.support.programs import ROOT
from tests.support.servers import LockServer, free_port
from tests.support.waiting import eventually, is_free

FOLDER = DOCS / "examples" / "recipes"
REQUESTS = 200
WORKERS = 2
PERMITS = 4

pytest.importorskip("fastapi", reason="fastapi is not installed")
pytestmark = pytest.mark.skipif(not FOLDER.exists(), reason="the documentation is not here")

APP = f"""
import asyncio, contextlib, gc, os, time
import fastapi, fencedlock
from streaming import ClosingResponse

gc.disable()  # as in an idle process
app = fastapi.FastAPI()
events = open("events", "ab", buffering=0)

@contextlib.contextmanager
def recorded():
    events.write(b"1 %d\\n" % os.getpid())
    try:
        yield
    finally:
        events.write(b"-1 %d\\n" % os.getpid())

def chunks(count):
    with recorded():
        for _ in range(count):
            yield "*"
            time.sleep(0.01)

def statement(count):
    with fencedlock.Semaphore("llm", {PERMITS}).permit():
        yield from chunks(count)

blocking = fencedlock.limited("llm", {PERMITS})(chunks)

@fencedlock.limited("llm", {PERMITS})
async def asynchronous(count):
    with recorded():
        for _ in range(count):
            yield "*"
            await asyncio.sleep(0.01)

@app.get("/{{form}}/{{count}}")
async def stream(form: str, count: int):
    return ClosingResponse(globals()[form](count))
"""

ENDPOINTS = """
import fencedlock
from fastapi.testclient import TestClient
from streaming_app import app

fencedlock.configure("memory://")
print(TestClient(app).get("/shout?prompt=hi").text)
print(TestClient(app).get("/spell?word=hi").text)
with fencedlock.Semaphore("llm", 2).permit(2):
    print(TestClient(app).get("/spell?word=hi").status_code)
"""

DJANGO = """
import asyncio, django.conf, fencedlock, fencedlock.asyncio
from streaming_django import ClosingHttpResponse

django.conf.settings.configure()
fencedlock.configure("memory://")

@fencedlock.exclusive("export")
async def rows():
    while True:
        yield "row"

async def main():
    response = ClosingHttpResponse(rows())
    parts = aiter(response)
    print((await anext(parts)).decode(), await fencedlock.asyncio.Lock("export").locked())
    await parts.aclose()  # as Django does after a disconnect
    print(await fencedlock.asyncio.Lock("export").locked())

asyncio.run(main())
"""


def output_of(program: str) -> list[str]:
    """Run a program that imports the recipes, and return the words that it prints."""
    return subprocess.check_output(
        [sys.executable, "-B", "-c", program],
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(FOLDER), str(ROOT)])},
        text=True,
        timeout=TIMEOUT_SECONDS,
    ).split()


def test_the_endpoints_stream_and_the_dependency_turns_a_timeout_into_429() -> None:
    assert output_of(ENDPOINTS) == ["HI", "h.i.", "429"]


def test_the_django_response_releases_the_lock_of_an_unfinished_stream() -> None:
    pytest.importorskip("django", reason="Django is not installed")
    assert output_of(DJANGO) == ["row", "True", "False"]


@pytest.fixture
def lock_server(new_server: NewServer) -> LockServer:
    server: LockServer = new_server()
    return server


@pytest.fixture
def port(lock_server: LockServer, tmp_path: Path) -> Iterator[int]:
    """Runs the application, and checks afterwards that it has logged no exception."""
    shutil.copy(FOLDER / "streaming.py", tmp_path)
    (tmp_path / "service.py").write_text(APP)
    port, log = free_port(), tmp_path / "log"
    options = f"--port {port} --workers {WORKERS} --no-access-log --timeout-graceful-shutdown 5"
    options += " --timeout-worker-healthcheck 120"
    with log.open("w") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", "service:app", *options.split()],
            cwd=tmp_path,
            env=os.environ | {"FENCEDLOCK_URL": lock_server.url, "PYTHONPATH": str(ROOT)},
            stderr=output,
            start_new_session=True,
        )
    try:
        eventually(lambda: log.read_text().count("startup complete") == WORKERS)
        yield port
        assert "Traceback" not in log.read_text()
    finally:
        os.killpg(process.pid, 9)
        process.wait()


async def request(port: int, form: str, number: int) -> None:
    """Read a whole short stream, or abort an endless stream before or after its first chunk."""
    leaves = number % 2
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    count = 10**9 if leaves else 5
    writer.write(f"GET /{form}/{count} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
    if leaves:
        await reader.readuntil(b"200 OK" if number % 10 == 1 else b"*")
    else:
        assert (await reader.read()).count(b"*") == count
    writer.close()
    await writer.wait_closed()


def test_streams_respect_the_limit_and_release_their_permits(
    port: int, lock_server: LockServer, connect: Connect, tmp_path: Path
) -> None:
    client = connect(lock_server.url)

    async def crowd(form: str) -> None:
        async with asyncio.timeout(90):
            await asyncio.gather(*[request(port, form, number) for number in range(REQUESTS)])

    for form in ("blocking", "asynchronous", "statement"):
        (tmp_path / "events").write_text("")
        asyncio.run(crowd(form))
        ended_at = time.monotonic()
        eventually(lambda: is_free(client, "llm"))
        seconds = time.monotonic() - ended_at
        events = [line.split() for line in (tmp_path / "events").read_text().splitlines()]
        running = list(itertools.accumulate(int(change) for change, _ in events))
        workers = len({pid for _, pid in events})
        print(f"{form}: {workers} workers, up to {max(running)} streams, free in {seconds:.2f} s")
        assert 1 < max(running) <= PERMITS
        assert running[-1] == 0
