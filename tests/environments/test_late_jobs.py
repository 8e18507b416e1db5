"""Trouble with the lock server or with a worker makes a job late, and it still runs once."""

import signal
import sys
import time
import uuid
from collections import Counter
from contextlib import ExitStack
from functools import partial

import pytest

import fencedlock
from tests.backends.postgresql.databases import url_of
from tests.backends.redis.redis_helpers import nodes_of, restart
from tests.support.servers import KEEPS_DATA, RedisServer
from tests.support.waiting import eventually, reaches

celery = pytest.importorskip("celery")
pytest.importorskip("apscheduler")


TTL = 8
OUTAGE_SECONDS = 5
JOBS = "function coroutine generator limited apscheduler leader celery-skip celery-retry cron"


@pytest.fixture
def fleet(own_server, command, program, tmp_path):
    """Starts a Celery worker and hosts. Returns the hosts, the file of the jobs, and an app."""
    broker = own_server()
    book = tmp_path / "book"
    book.touch()

    def start(url, *, hosts, retries):
        settings = {
            "LOCK_URL": url,
            "BROKER_URL": broker.url,
            "BOOK": str(book),
            "TTL": str(TTL),
            "RETRIES": str(retries),
            "C_FORCE_ROOT": "1",
        }
        words = "-m celery -A tests.environments.scheduling worker -P threads -c 4 -l INFO"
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


class Shop:
    """Sends chains to real workers of ``chains.py``, and reads what their tasks have done."""

    def __init__(self, app, broker, start_worker):
        self.app = app
        self.broker = broker
        self.start_worker = start_worker

    def send(self, task, story):
        first = self.app.signature(task, [story])
        return (first | self.app.signature("after", [story])).delay()

    def events(self, story):
        return self.broker.lrange(f"events/{story}", 0, -1)


@pytest.fixture
def shop_at(own_server, command):
    broker = own_server()
    with (
        celery.Celery(broker=broker.url, backend=broker.url, set_as_current=False) as app,
        broker.client(decode_responses=True) as raw,
    ):

        def shop_at(url, *, ttl=3, on_lost="reject", processes=2, visibility_seconds=3600):
            app.conf.broker_transport_options = {"visibility_timeout": visibility_seconds}
            words = "-m celery -A tests.environments.chains worker --without-mingle -l INFO"
            settings = {
                "LOCK_URL": url,
                "BROKER_URL": broker.url,
                "TTL": str(ttl),
                "ON_LOST": on_lost,
                "C_FORCE_ROOT": "1",
            }
            start = partial(command, sys.executable, *words.split(), f"-c{processes}", **settings)
            return Shop(app, raw, start)

        yield shop_at


def deploy(shop):
    """A worker stops gently, and gives back the tasks that it has only fetched."""
    shop.app.send_task("occupy")
    result = shop.send("step", "deploy")
    old = shop.start_worker()
    eventually(lambda: shop.events("occupy") and shop.broker.hlen("unacked") == 2, 120)
    old.process.send_signal(signal.SIGTERM)
    eventually(lambda: "Warm shutdown" in old.hear())
    shop.broker.rpush("go", 1)
    assert old.process.wait(120) == 0
    shop.start_worker()
    return result


def fail_once(story, shop):
    shop.start_worker()
    return shop.send("step", story)


def visibility_timeout(shop):
    """The broker delivers a task again while it is running."""
    shop.start_worker()
    result = shop.send("step", "visibility")
    eventually(lambda: shop.events("visibility"), 120)

    def is_delivered_again():
        shop.broker.delete("unacked_mutex")
        with shop.app.connection_for_write() as connection:  # Each worker does that now and then.
            connection.default_channel.qos.restore_visible(interval=1)
        return shop.broker.get("deliveries/visibility") != "1"

    eventually(is_delivered_again)
    eventually(lambda: "IGNORED" in shop.events("visibility"), 120)
    shop.broker.rpush("go", 1)
    return result


STORIES = {
    "deploy": (deploy, {"processes": 1}, []),
    "kill and redelivery": (partial(fail_once, "kill"), {}, ["start"]),
    "kill and retry": (partial(fail_once, "kill"), {"on_lost": "retry"}, ["start"]),
    "retry": (partial(fail_once, "retry"), {}, ["start"]),
    "requeue": (partial(fail_once, "requeue"), {}, ["start"]),
    "visibility timeout": (visibility_timeout, {"visibility_seconds": 1}, []),
}
"""What happens, the settings of the workers, and the events before the successful attempt."""


@pytest.mark.parametrize("family", ["redis", "postgresql", "etcd"])
@pytest.mark.parametrize("story", STORIES)
def test_each_task_runs_once_and_its_chain_ends(story, family, server_of, shop_at):
    act, settings, earlier = STORIES[story]
    url = server_of(family).url
    shop = shop_at(f"{url}{'&' if '?' in url else '?'}namespace={uuid.uuid4().hex}", **settings)
    assert act(shop).get(timeout=120) == "exported"
    events = shop.events(story.split()[0])
    assert [each for each in events if each != "IGNORED"] == [*earlier, "start", "end", "after"]


@pytest.mark.parametrize(("task", "result"), [("pages", "exported"), ("kept pages", None)])
def test_a_task_that_replaces_itself_is_no_second_delivery(task, result, own_server, shop_at):
    shop = shop_at(own_server().url, ttl=30)
    shop.start_worker()
    assert shop.send(task, "pages").get(timeout=120) == result


def test_a_deploy_does_not_delay_a_task_whose_lock_is_busy(own_server, connect, shop_at):
    url = own_server().url
    shop = shop_at(url, ttl=600, processes=1)
    with fencedlock.Lock("deploy", client=connect(url)):
        assert deploy(shop).get(timeout=120) is None
    assert shop.events("deploy") == ["after"]


@pytest.mark.parametrize("trouble", ["pause", "outage", "locked row"])
def test_only_a_pause_uses_up_no_retry(trouble, own_server, connect, shop_at):
    server = own_server("postgresql18" if trouble == "locked row" else None)
    shop = shop_at(server.url, ttl=600)
    client = connect(server.url, ttl=600)
    with fencedlock.Lock("retrying", client=client):
        pass
    with ExitStack() as stack:
        if trouble == "pause":
            restart(server)
            eventually(lambda: reaches(client))
        elif trouble == "outage":
            server.kill()
        else:
            db = stack.enter_context(server.connect())
            stack.enter_context(db.transaction())
            db.execute("SELECT FROM fencedlock.locks FOR UPDATE")
        shop.start_worker()
        result = shop.app.send_task("retrying", ["retrying"])
        eventually(lambda: result.ready() or shop.broker.get("deliveries/retrying") == "4", 120)
        if trouble == "pause":
            assert not result.ready()
        else:
            assert isinstance(result.result, fencedlock.BackendUnavailableError)
            assert shop.broker.get("deliveries/retrying") == "2"
