"""The cases of the fences. Each write has a higher token than the one before, if it can."""

import itertools
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any

from fencedlock import FencingToken
from tests.tools.benchmarks.breadth.cases import Bench, Calls, case

_numbers = itertools.count(1)

UPSERT = "a plain upsert"
MARKS = "CREATE TABLE marks (name VARCHAR(99) PRIMARY KEY, number BIGINT)"


def next_token(name: str) -> FencingToken:
    return FencingToken(name, next(_numbers))


def upsert(bench: Bench, name: str) -> str:
    conflict = (
        "DUPLICATE KEY UPDATE" if bench.server == "mysql" else "CONFLICT (name) DO UPDATE SET"
    )
    return f"INSERT INTO marks VALUES ('{name}', 1) ON {conflict} number = marks.number + 1"


def open_store(bench: Bench, driver: str) -> Any:
    from tests.fencing.stores import STORES

    database = bench.database or {"path": str(bench.folder / "store.db")}
    store = bench.enter_context(closing(STORES[driver](database)))
    store.prepare()
    store.begin()
    store.run(MARKS)
    store.commit()
    return store


def transactions(bench: Bench, store: Any, check: Callable[[str], object]) -> Calls:
    def transaction(step: Callable[[str], object]) -> None:
        store.begin()
        for name in bench.names:
            step(name)
        store.commit()

    def write(name: str) -> None:
        store.run(upsert(bench, name))

    return partial(transaction, check), partial(transaction, write)


def sql_fence(driver: str, bench: Bench) -> Calls:
    store = open_store(bench, driver)
    return transactions(bench, store, lambda name: store.check(next_token(name)))


for _title, _driver, _server in [
    ("SQLiteFence", "sqlite3", "memory"),
    ("PostgreSQLFence", "psycopg", "postgresql"),
    ("PostgreSQLFence with asyncpg", "asyncpg", "postgresql"),
    ("MySQLFence", "pymysql", "mysql"),
    ("SQLAlchemyFence", "sqlalchemy-postgresql", "postgresql"),
    ("DjangoFence", "django-postgresql", "postgresql"),
]:
    case(_title + ": {} checks", (1, 100), {_server: UPSERT})(partial(sql_fence, _driver))


@case("PostgreSQLLockFence: {} checks", (1, 100), {"postgresql": UPSERT})
def lock_fence(bench: Bench) -> Calls:
    from fencedlock.fencing.postgresql import PostgreSQLLockFence

    client = bench.connect()
    fence = PostgreSQLLockFence(client)
    tokens = {token.lock: token for token in bench.hold(client, bench.names)}
    store = open_store(bench, "psycopg")
    return transactions(bench, store, lambda name: fence.check(store.connection, tokens[name]))


def full_session(bench: Bench, *, expire_on_commit: bool) -> Calls:
    """A job that has loaded its objects, and then changes one in each transaction."""
    from sqlalchemy import insert, select, text
    from sqlalchemy.orm import Session

    from tests.fencing.models import Account

    store = open_store(bench, "sqlalchemy-postgresql")
    store.session.execute(insert(Account), [{"id": name, "balance": 0} for name in bench.names])
    store.commit()

    def job(first_step: Callable[[Session], object]) -> Callable[[], None]:
        session = bench.enter_context(Session(store.engine, expire_on_commit=expire_on_commit))
        accounts = itertools.cycle(session.scalars(select(Account)).all())
        session.commit()

        def transaction() -> None:
            first_step(session)
            next(accounts).balance += 1
            session.commit()

        transaction()  # The first check has to expire all objects.
        return transaction

    write = text(upsert(bench, bench.name))
    checked = job(lambda session: store.fence.check(session, next_token(bench.name)))
    return checked, job(lambda session: session.execute(write))


case("SQLAlchemyFence: {} objects", (10, 10_000), {"postgresql": UPSERT})(
    partial(full_session, expire_on_commit=True)
)
case("SQLAlchemyFence: {} objects, expire_on_commit=False", (10, 10_000), {"postgresql": UPSERT})(
    partial(full_session, expire_on_commit=False)
)


@case("RedisFence.hset: {} fields", (1, 1000), {"redis": "HSET"})
def redis_fence(bench: Bench) -> Calls:
    from fencedlock.fencing.redis import RedisFence

    fence = RedisFence()
    driver = bench.driver()
    fields = dict.fromkeys(bench.names, "value")
    return (
        lambda: fence.hset(driver, next_token(bench.name), bench.name, fields),
        partial(driver.hset, bench.name, mapping=fields),
    )


@case("EtcdFence.transaction: {} keys", (1, 100), {"etcd": "a plain Txn"})
def etcd_fence(bench: Bench) -> Calls:
    from fencedlock._backends.etcd.transport.messages import messages, put
    from fencedlock.fencing.etcd import EtcdFence

    client = bench.connect()
    [token] = bench.hold(client, [bench.name])
    send = bench.driver().unary_unary("/etcdserverpb.KV/Txn")

    def write() -> None:
        puts = [put(name.encode(), b"value") for name in bench.names]
        send(messages().TxnRequest(success=puts).SerializeToString())

    values = dict.fromkeys(bench.names, b"value")
    return partial(EtcdFence(client).transaction, token, put=values), write


@case("MongoFence.update: {} fields", (1, 1000), {"mongodb": "find_one_and_update"})
def mongo_fence(bench: Bench) -> Calls:
    import pymongo

    from fencedlock.fencing.mongodb import MongoFence

    port = int(bench.database["port"])
    driver = bench.enter_context(pymongo.MongoClient("127.0.0.1", port, directConnection=True))
    collection = driver[bench.database["name"]].accounts
    collection.insert_many([{"_id": "ours"}, {"_id": "theirs"}])
    fence = MongoFence(collection)

    def fields() -> dict[str, int]:
        return dict.fromkeys(bench.names, next(_numbers))

    return (
        lambda: fence.update(next_token(bench.name), "ours", fields()),
        lambda: collection.find_one_and_update({"_id": "theirs"}, {"$set": fields()}),
    )


@case("S3Fence.put: {} kB", (1, 1000), {"s3": "put_object"})
def s3_fence(bench: Bench) -> Calls:
    import boto3
    from botocore.config import Config

    from fencedlock.fencing.s3 import S3Fence

    session = boto3.Session("test", "test", region_name="us-east-1")
    url = f"http://127.0.0.1:{bench.database['port']}"
    driver = session.client("s3", endpoint_url=url, config=Config(proxies={}))
    bench.callback(driver.close)
    fence = S3Fence(driver, "shop")
    body = bytes(1000 * bench.size)
    return (
        lambda: fence.put(next_token(bench.name), body),
        partial(driver.put_object, Bucket="shop", Key=f"{bench.prefix}plain", Body=body),
    )


def highest_numbers() -> Callable[[str, int], None]:
    """Return the least that a fence in memory has to do."""
    highest: dict[str, int] = {}
    mutex = threading.Lock()

    def check(name: str, number: int) -> None:
        with mutex:
            highest[name] = max(number, highest.get(name, 0))

    return check


DICT = {"memory": "a dict with a mutex"}


@case("MonotonicFence: {} resources", (1, 10_000), DICT)
def memory_fence(bench: Bench) -> Calls:
    from fencedlock.fencing.memory import MonotonicFence

    fence = MonotonicFence()
    check = highest_numbers()
    tokens = list(map(next_token, bench.names))
    return (
        lambda: [fence.check(token) for token in tokens],
        lambda: [check(token.lock, token.value) for token in tokens],
    )


def headers_with_token(bench: Bench) -> dict[str, str]:
    return {"fencing-token": str(next_token(bench.name)), **dict.fromkeys(bench.names, "value")}


@case("WSGIFencing: {} other headers", (1, 100), {"memory": "a bare Flask view"})
def wsgi(bench: Bench) -> Calls:
    from flask import Flask
    from werkzeug.test import create_environ

    from fencedlock.fencing.http import WSGIFencing
    from fencedlock.fencing.memory import MonotonicFence

    app = Flask("benchmark")
    app.post("/")(lambda: "")
    environ = create_environ(method="POST", headers=headers_with_token(bench))

    def request(application: Any) -> None:
        list(application(dict(environ), lambda *_: None))

    return partial(request, WSGIFencing(app, MonotonicFence())), partial(request, app)


@case("ASGIFencing: {} other headers", (1, 100), {"memory": "a bare Starlette view"})
def asgi(bench: Bench) -> Calls:
    from starlette.applications import Starlette
    from starlette.responses import Response
    from starlette.routing import Route

    from fencedlock.fencing.http import ASGIFencing
    from fencedlock.fencing.memory import MonotonicFence

    async def view(_request: object) -> Response:
        return Response()

    async def send(_message: object) -> None:
        pass

    app = Starlette(routes=[Route("/", view, methods=["POST"])])
    headers = [(key.encode(), value.encode()) for key, value in headers_with_token(bench).items()]
    scope = {"type": "http", "method": "POST", "path": "/", "headers": headers}

    def request(application: Any) -> None:
        with suppress(StopIteration):  # Nothing waits, so no event loop is needed.
            application(dict(scope), None, send).send(None)

    return partial(request, ASGIFencing(app, MonotonicFence())), partial(request, app)
