"""Clients of this version and of the one before it, which writes another format, share locks.

docs/protocol.rst says what they may assume of each other.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers import RedisServer

ROOT = Path(__file__).parents[3]
LAST_OF_FORMAT_1 = "fa6e7b8"

CONTENDER = """
import logging, sys, time
import fencedlock, redis
logging.disable()
url, seconds, kind = sys.argv[1], float(sys.argv[2]), sys.argv[3]
raw = redis.Redis.from_url(url)
client = fencedlock.connect(url, ttl=3)
lock = getattr(client, kind)("job")
visits, until = 0, time.monotonic() + seconds
while time.monotonic() < until:
    with lock as token:
        assert raw.set("inside", kind, nx=True), "two are inside"
        raw.rpush("tokens", int(token))
        if visits % 50 == 7:
            with lock:
                lock.renew()
        raw.delete("inside")
    visits += 1
print(visits)
"""


@pytest.fixture
def before(tmp_path: Path) -> Path:
    """The folder of the last version that writes format 1."""
    packed = None
    if shutil.which("git") and (ROOT / ".git").exists():
        packed = subprocess.run(
            ["git", "archive", LAST_OF_FORMAT_1, "fencedlock"], cwd=ROOT, capture_output=True
        ).stdout
    if not packed:
        pytest.skip("this is no clone with the version before")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=packed, check=True)
    return tmp_path


@pytest.mark.slow
def test_clients_of_both_formats_exclude_each_other(server: RedisServer, before: Path) -> None:
    with server.client() as raw:
        raw.flushall()
        contenders = [
            subprocess.Popen(
                [sys.executable, "-c", CONTENDER, server.url, "4", kind],
                env={**os.environ, "PYTHONPATH": str(folder)},
                cwd=folder,
                stdout=subprocess.PIPE,
                text=True,
            )
            for folder in (ROOT, before)
            for kind in ("FairLock", "RLock")
        ]
        visits = [int(each.communicate(timeout=90)[0] or -1) for each in contenders]
        tokens = [int(token) for token in raw.lrange("tokens", 0, -1)]
    assert min(visits) > 0, visits
    assert len(tokens) == sum(visits)
    assert tokens == sorted(set(tokens))
