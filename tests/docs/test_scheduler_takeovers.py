"""The documented schedulers neither repeat nor lose a run when another host takes over."""

import os
import shlex
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

import fencedlock
from tests.docs.pages import DOCS, blocks_of, named_block
from tests.support.programs import Program
from tests.support.servers import RedisServer
from tests.support.waiting import eventually

PAGES = DOCS / "howto"
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
HOSTS = ("host-1", "host-2")

RunOn = Callable[[str, str], Program]

pytestmark = [
    pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here"),
    pytest.mark.skipif(sys.platform == "win32", reason="fencedlock run needs POSIX signals"),
]

DJANGO_SETTINGS = """
INSTALLED_APPS = ["django_celery_beat"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "../shop.db"}}
"""

CELERY_APP = """
import os, celery
app = celery.Celery(broker=os.environ["FENCEDLOCK_URL"])
app.conf.beat_schedule = {
    # There are two daily tasks, because beat always saves its schedule after the first task.
    "bill": {"task": "bill", "schedule": 86400, "options": {"queue": "daily"}},
    "mail": {"task": "mail", "schedule": 86400, "options": {"queue": "daily"}},
    "pulse": {"task": "pulse", "schedule": 0.2, "options": {"queue": os.environ["HOST"]}},
}
"""

LEAD_YESTERDAY = """
import datetime, celery.beat, shop
shop.app.loader.import_default_modules()
for entry in shop.app.conf.beat_schedule.values():
    entry["last_run_at"] = shop.app.now() - datetime.timedelta(days=1)
celery.beat.Service(shop.app, scheduler_cls=shop.app.conf.beat_scheduler).scheduler.close()
"""

ONE_PASS = """
import logging, sys, fencedlock, freezegun
fencedlock.configure()
freezegun.freeze_time(sys.argv[1], tick=True, ignore=["fencedlock"]).start()

class ResignWhenIdle(logging.Handler):
    def emit(self, record):
        if record.msg.startswith("Next wakeup"):
            election.resign()

logging.getLogger("apscheduler").setLevel("DEBUG")
logging.getLogger("apscheduler").addHandler(ResignWhenIdle())
"""
"""Makes an instance lead at the given time, until it has started the jobs that are due."""


@pytest.fixture
def server(own_server: Callable[..., RedisServer]) -> RedisServer:
    return own_server()


@pytest.fixture
def run_on(server: RedisServer, tmp_path: Path) -> Iterator[RunOn]:
    """Return a function that starts a shell command in the folder of a host."""
    started: list[Program] = []
    for host in HOSTS:
        (tmp_path / host).mkdir()

    def run(host: str, command: str) -> Program:
        variables = {"PATH": PATH, "FENCEDLOCK_URL": server.url, "HOST": host}
        variables["PYTHONPATH"] = os.pathsep.join([str(tmp_path), *sys.path])
        script = f"cd {shlex.quote(str(tmp_path / host))} && exec {command}"
        started.append(Program("sh", "-c", script, folder=tmp_path, **variables))
        return started[-1]

    yield run
    for program in started:
        program.kill()


@pytest.mark.parametrize("stop", ["SIGKILL", "SIGTERM"])
@pytest.mark.parametrize("settings", ["beat-in-database", "beat-in-redis"])
def test_a_standby_celery_beat_does_not_repeat_a_daily_task(
    settings: str,
    stop: str,
    run_on: RunOn,
    server: RedisServer,
    client: fencedlock.Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    code = CELERY_APP + named_block(PAGES / "scheduled-jobs.rst", settings)
    (tmp_path / "shop.py").write_text(code.replace("redis://localhost:6379/0", server.url))
    if settings == "beat-in-database":
        pytest.importorskip("django_celery_beat")
        (tmp_path / "settings.py").write_text(DJANGO_SETTINGS)
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
        run_on("host-1", "python -m django migrate").end()
    for host in HOSTS:
        run_on(host, shlex.join(["python", "-c", LEAD_YESTERDAY])).end()

    command = named_block(PAGES / "command-line.rst", "standby-scheduler")
    with server.client() as queues:

        def daily_tasks_once_led_by(host: str) -> int:
            eventually(lambda: queues.lindex(host, 2))
            return len(queues.lrange("daily", 0, -1))

        leader = run_on("host-1", command)
        assert daily_tasks_once_led_by("host-1") == 2
        run_on("host-2", command)
        eventually(lambda: client.inspect("beat").waiters)
        *_, beat = psutil.Process(leader.process.pid).children(recursive=True)
        beat.send_signal(signal.Signals[stop])
        assert daily_tasks_once_led_by("host-2") == 2


@pytest.mark.parametrize("trigger", ['"interval", days=1', '"cron", hour=3'])
def test_a_new_leader_of_apscheduler_runs_a_missed_daily_job_once(
    trigger: str, run_on: RunOn, tmp_path: Path
) -> None:
    blocks = blocks_of(PAGES / "scheduled-jobs.rst")
    (code,) = [block.code for block in blocks if "election.run" in block.code]
    code = code.replace('"interval", seconds=1', trigger)
    code = code.replace("postgresql+psycopg://localhost/shop", f"sqlite:///{tmp_path}/shop.db")
    (tmp_path / "service.py").write_text(ONE_PASS + code)

    def runs_while_leading(host: str, time: str) -> int:
        leader = run_on(host, f"env TZ=UTC python ../service.py {time}")
        leader.end()
        return list(iter(leader.hear, "")).count("cleaning up")

    assert runs_while_leading("host-1", "2030-01-01T12:00") == 0
    assert runs_while_leading("host-2", "2030-01-03T13:00") == 1
    assert runs_while_leading("host-1", "2030-01-03T14:00") == 0
