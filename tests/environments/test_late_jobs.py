"""A restart, a switchover or an outage makes a scheduled job late, and it still runs once."""

import sys
import time
from collections import Counter

import pytest

import fencedlock
from tests.backends.postgresql.databases import url_of
from tests.backends.redis.redis_helpers import nodes_of
from tests.support.servers import KEEPS_DATA, RedisServer
from tests.support.waiting import eventually

celery = pytest.importorskip("celery")
pytest.importorskip("apscheduler")
pytestmark = pytest.mark.slow

TTL = 8
OUTAGE_SECONDS = 5
JOBS = "function coroutine generator limited apscheduler leader celery-skip celery-retry cron"


@pytest.fixture
def fleet(own_server, command, program, tmp_path):
    """Starts a Celery worker and hosts. Returns the hosts, the file of the jobs, and an app."""
    broker = own_server()
    book = tmp_path / "book"
    book.touch()

    def start(url, *, hosts, pool="threads", retries=0):
        settings = {
            "LOCK_URL": url,
            "BROKER_URL": broker.url,
            "BOOK": str(book),
            "TTL": str(TTL),
            "RETRIES": str(retries),
            "C_FORCE_ROOT": "1",
        }
        words = f"-m celery -A tests.environments.scheduling worker -P {pool} -c 4 -l INFO"
        worker = command(sys.executable, *words.split(), "--without-mingle", **settings)
        started = [program("scheduling", **settings) for _ in range(hosts)]
        for host in started:
            host.expect("ready")
        eventually(lambda: "ready." in worker.errors)
        return started, book, app

    with celery.Celery(broker=broker.url, backend=broker.url, set_as_current=False) as app:
        yield start


def stop(server):
    """Stop all processes that serve locks. Return a function that starts them again."""
    if not isinstance(server, RedisServer):
        server.kill()
        return server.start
    nodes = nodes_of(server)
    for node in nodes:
        RedisServer.kill(node)
    return lambda: [RedisServer.start(node) for node in nodes]


def save_snapshots(server):
    """Give each node a snapshot with a lock, by which a new client recognizes its restart."""
    with fencedlock.connect(server.url) as client:
        for number in range(30):
            with fencedlock.Lock(f"earlier/{number}", client=client):
                pass
    for node in nodes_of(server):
        with node.node_client() as raw:
            raw.save()


@pytest.mark.parametrize(
    "story",
    [
        *(f"restart {kind}" for kind in ("valkey", "sentinel", "cluster")),
        "switchover postgresql18",
        *(f"outage {kind}" for kind in ("valkey", "sentinel", "cluster", "postgresql18", "etcd35")),
    ],
)
def test_each_job_runs_once_on_three_hosts(story, own_server, fleet):
    event, kind = story.split()
    keeps_data = event == "outage" and kind in ("valkey", "sentinel", "cluster")
    server = own_server(kind, **(KEEPS_DATA if keeps_data else {}))
    if kind == "sentinel":
        server.service.configure("down-after-milliseconds", 600_000)
    standby = server.standby() if event == "switchover" else None
    url = url_of(server, standby) if standby else server.url
    # A pause must use up no retry. A node of a cluster is down for its first two seconds.
    is_down = event == "outage" or kind in ("cluster", "sentinel")
    hosts, book, app = fleet(url, hosts=3, retries=60 if is_down else 0)

    if event == "switchover":
        server.shut_down()
        standby.promote(pauses=True)
    elif event == "restart":
        save_snapshots(server)
        stop(server)()
    else:
        start = stop(server)
    for host in hosts:
        host.tell("due")
    app.send_task("retry", ignore_result=True)
    if event == "outage":
        time.sleep(OUTAGE_SECONDS)
        start()

    for host in hosts:
        host.expect("done")
    eventually(lambda: {"leader", "celery-retry"} <= set(book.read_text().split()))
    assert Counter(book.read_text().split()) == Counter([*JOBS.split(), *["limited-skipped"] * 2])


def test_a_task_whose_worker_was_killed_runs_again_and_gives_its_result(server, fleet):
    _, book, app = fleet(server.url, hosts=0, pool="prefork")
    assert app.send_task("crash").get(timeout=120) == "exported"
    assert book.read_text().split() == ["attempt", "attempt"]
