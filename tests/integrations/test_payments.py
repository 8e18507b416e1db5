"""A client that retries after every 423, 503 and 409 never pays twice."""

from contextlib import ExitStack, suppress

import psycopg
import pytest

import fencedlock
from fencedlock.fencing.postgresql import PostgreSQLFence
from fencedlock.testing import hold_elsewhere, lose
from tests.fencing.conftest import new_database  # noqa: F401
from tests.integrations.payments import STEPS, Shop, on_django, on_fastapi
from tests.support.servers import free_port
from tests.support.waiting import eventually, reaches

# ruff: noqa: F811 - the fixture is imported

RETRY = (423, 503, 409)

# The first status, for a fault at each of the STEPS.
COMMITS_AT_ONCE = {
    "busy": [423, 500, 500, 200],
    "lost": [200, 409, 200, 500],
    "outage": [503, 500, 500, 200],
}
ATOMIC = {
    "busy": [423, 423, 423, 200],
    "lost": [200, 409, 200, 409],
    "outage": [503, 503, 503, 200],
}
IN_A_DEPENDENCY = ATOMIC | {"lost": [200, 409, 409, 409]}
IN_A_STREAM = COMMITS_AT_ONCE | {"lost": [200, 500, 200, 500]}

WAYS = {
    "django: statements": COMMITS_AT_ONCE,
    "django: token": COMMITS_AT_ONCE,
    "django: on_commit": COMMITS_AT_ONCE,
    "django: async view": COMMITS_AT_ONCE,
    "django: statements with ATOMIC_REQUESTS": ATOMIC,
    "django: token with ATOMIC_REQUESTS": ATOMIC,
    "django: on_commit with ATOMIC_REQUESTS": COMMITS_AT_ONCE,
    "fastapi: statements": COMMITS_AT_ONCE,
    "fastapi: async statements": COMMITS_AT_ONCE,
    "fastapi: fenced": COMMITS_AT_ONCE,
    "fastapi: async fenced": COMMITS_AT_ONCE,
    "fastapi: committing dependency": IN_A_DEPENDENCY,
    "fastapi: stream": IN_A_STREAM,
}


class Faults:
    """Injects a fault into a shop. Each fault lasts until the end of the given stack."""

    def __init__(self, shop, link, server, other_client):
        self._shop = shop
        self._link = link
        self._server = server
        self._other_client = other_client

    def busy(self, step, stack):
        name = self._shop.order if step == STEPS[0] else self._shop.stock
        if step != STEPS[-1]:  # There, the request needs no further lock.
            lock = fencedlock.Lock(name, client=self._other_client)
            assert lock.acquire(timeout=60)
            stack.callback(lock.release)

    def lost(self, _step, _stack):
        for name in self._shop.order, self._shop.stock:
            with suppress(fencedlock.NotOwnedError):
                lose(name)

    def outage(self, _step, stack):
        self._link.switch(free_port())
        self._link.cut()
        stack.callback(eventually, lambda: reaches(self._shop.client))
        stack.callback(self._link.switch, self._server.port)


@pytest.fixture(params=["redis", "postgresql"])
def family(request):
    return request.param


@pytest.fixture
def shop(family, server_of, new_database, proxy, connect, name):
    """The data is in PostgreSQL, and the locks are in Redis or in the same database."""
    server = server_of(family)
    link = proxy(server)
    if family == "redis":
        database = new_database("postgresql")
        url = server.url
    else:
        url = server.new_database()
        address = psycopg.conninfo.conninfo_to_dict(url)
        database = {"host": "127.0.0.1", "port": str(server.port)} | address
    client = connect(url.replace(f":{server.port}", f":{link.port}"))
    client.ping()
    shop = Shop(database, client, name)
    shop.faults = Faults(shop, link, server, connect(url))
    with psycopg.connect(**database, autocommit=True) as shop.books:
        PostgreSQLFence().create(shop.books)
        shop.books.execute("CREATE TABLE payments (amount int)")
        yield shop


def paid(shop):
    return shop.books.execute("SELECT coalesce(sum(amount), 0) FROM payments").fetchone()[0]


def first_status(shop, post, fault, step):
    """Send the request once, with the fault."""
    with ExitStack() as stack:

        def reach(reached):
            if reached == step:
                getattr(shop.faults, fault)(step, stack)

        shop.reach = reach
        reach(STEPS[0])
        status = post()
        shop.reach = lambda _step: None
    return status


@pytest.mark.on_each_server("way")
@pytest.mark.parametrize("way", WAYS)
def test_no_payment_is_applied_twice(way, shop):
    framework, _, variant = way.partition(": ")
    serving = {"django": on_django, "fastapi": on_fastapi}[framework]
    statuses = {fault: [] for fault in WAYS[way]}
    with serving(shop, variant) as post:
        for fault in WAYS[way]:
            for step in STEPS:
                shop.books.execute("TRUNCATE payments")
                status = first_status(shop, post, fault, step)
                statuses[fault].append(status)
                if status in RETRY:
                    assert paid(shop) == 0, (fault, step)
                    status = eventually(lambda: (again := post()) not in RETRY and again)
                assert paid(shop) == 30 or (status, paid(shop)) == (500, 0), (fault, step)
                wait_until_free(shop)
    assert statuses == WAYS[way]


def wait_until_free(shop):
    """After an outage, the heartbeat still has to deliver the releases."""
    for name in shop.order, shop.stock:
        with hold_elsewhere(name, client=shop.client):
            pass
