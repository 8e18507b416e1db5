"""django-redis and celery-redbeat on the drop-in for redis-py's lock."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.fixture_types import NewRedis
from tests.support.waiting import eventually

DJANGO = """
import sys, threading, redis
from django.conf import settings
settings.configure()
from django_redis.cache import RedisCache as Theirs
from fencedlock.contrib.django import LockMixin, RedisCache as OfDjango

class Ours(LockMixin, Theirs): ...

first, second = sys.argv[1:]
admin = redis.Redis.from_url(first)
admin.execute_command("ACL SETUSER shop on >secret ~shop:* +@all")
limited = first.replace("//", "//shop:secret@")
shards = {"OPTIONS": {"CLIENT_CLASS": "django_redis.client.ShardClient"}}
for cls, location, options in (
    (Ours, limited, {"KEY_PREFIX": "shop"}),
    (OfDjango, limited, {"KEY_PREFIX": "shop"}),
    (Ours, [first, second], shards),
):
    old = Theirs(location, options)
    for number in range(20):
        cache = cls(location, options)  # as in each request
        with cache.lock(f"task:{number}", 2, 600, blocking_timeout=60) as lock:
            assert lock.fencing_token
            assert not old.lock(f"task:{number}", 2).acquire(blocking=False)
    for clear in (lambda: cache.delete("stale"), lambda: old.delete_pattern("st*")):
        assert cache.lock("stale").acquire(blocking=False)
        clear()
    assert not cache.lock("stale").locked()
    assert old.keys("*") == []
assert not admin.acl_log()
assert threading.active_count() == 1
"""


def test_django_cache_locks_interoperate_with_django_redis(own_server: NewRedis) -> None:
    urls = [own_server().url for _ in range(2)]
    subprocess.run([sys.executable, "-c", DJANGO, *urls], check=True)


BEAT = """
import os, celery, redis
from fencedlock.compat import redis_py

if os.environ["LOCK"] != "original":
    redis.client.Lock = getattr(redis_py, os.environ["LOCK"])  # RedBeat has no setting for it
app = celery.Celery(broker=os.environ["URL"])
app.conf.update(
    redbeat_redis_url=os.environ["URL"], redbeat_lock_timeout=5, beat_max_loop_interval=0.2
)
"""
BEAT_TIMEOUT_MS = 5000


@pytest.mark.parametrize("lock", ["original", "Lock"])
def test_the_standby_of_redbeat_takes_over_from_a_frozen_leader(
    lock: str, own_server: NewRedis, tmp_path: Path
) -> None:
    server = own_server()
    (tmp_path / "beat.py").write_text(BEAT)
    command = [
        sys.executable,
        "-m",
        "celery",
        "-A",
        "beat",
        "beat",
        "-S",
        "redbeat.RedBeatScheduler",
    ]
    beats: list[subprocess.Popen[bytes]] = []

    def start() -> None:
        environment = os.environ | {"LOCK": lock, "URL": server.url}
        beats.append(subprocess.Popen(command, cwd=tmp_path, env=environment))

    try:
        with server.client() as raw:

            def calls_of(command: str) -> int:
                return int(raw.info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0))

            start()
            leader = eventually(lambda: raw.get("redbeat::lock"))
            start()
            eventually(lambda: calls_of("set") > 15)  # the standby polls, and the leader ticks
            beats[0].send_signal(signal.SIGSTOP)
            frozen_at = time.monotonic()
            assert raw.get("redbeat::lock") == leader
            left_ms = raw.pttl("redbeat::lock")
            assert left_ms <= BEAT_TIMEOUT_MS
            eventually(lambda: raw.get("redbeat::lock") not in (None, leader))
            ticks = calls_of("zrangebyscore")
            eventually(lambda: calls_of("zrangebyscore") > ticks)
            print(f"{lock}: {left_ms} ms were left; took {time.monotonic() - frozen_at:.2f} s")
    finally:
        for beat in beats:
            beat.kill()
            beat.wait()
