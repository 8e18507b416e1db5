"""A shop that takes a payment in each way that the manual shows, on Django and on FastAPI.

Every request first saves its payment under the lock ``order``, and then updates the stock under the
lock ``stock``. It reports each of the :data:`STEPS`, so that a test can inject a fault there.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Annotated, Any

import httpx
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django import test
from django.db import connections
from django.db.transaction import on_commit
from django.http import HttpResponse
from django.urls import path
from fastapi import Depends, FastAPI
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import fencedlock
import fencedlock.asyncio
from fencedlock.contrib.asgi import LockErrorMiddleware
from fencedlock.contrib.fastapi import fenced
from fencedlock.fencing.django import DjangoFence
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from fencedlock.fencing.sqlalchemy import SQLAlchemyFence
from tests.fencing.stores import Database, django_alias, sqlalchemy_url

STEPS = ("before the request", "in the payment", "after the payment", "in the stock update")
_, IN_PAYMENT, AFTER_PAYMENT, IN_STOCK = STEPS

PAY = "INSERT INTO payments VALUES (30)"
TIMEOUT_SECONDS = 0.05

type Post = Callable[[], int]
"""Sends the request, and returns its status."""


class Shop:
    """What the views of both frameworks share."""

    def __init__(self, database: Database, client: fencedlock.Client, name: str) -> None:
        self.database = database
        self.client = client
        self.order = f"{name}/order"
        self.stock = f"{name}/stock"
        self.reach: Callable[[str], object] = lambda _step: None

    def lock(self, name: str, api: Any = fencedlock) -> Any:
        return api.FairLock(name, client=self.client).within(TIMEOUT_SECONDS)

    def fence(self, table_fence: Any) -> Any:
        is_with_data = self.client.source.startswith("postgresql")
        return PostgreSQLLockFence(self.client) if is_with_data else table_fence


@contextmanager
def django_serving(view: Callable[..., Any]) -> Iterator[None]:
    """Let Django's test clients reach the view at ``/``, behind our middleware."""
    urls = ModuleType("urls")
    vars(urls)["urlpatterns"] = [path("", view)]
    middleware = ["fencedlock.contrib.django.LockErrorMiddleware"]
    with test.override_settings(ROOT_URLCONF=urls, MIDDLEWARE=middleware, ALLOWED_HOSTS=["*"]):
        yield


def post_to_asgi(app: Any, url: str = "/") -> httpx.Response:
    async def post() -> httpx.Response:
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as http:
            return await http.post(url)

    return asyncio.run(post())


@contextmanager
def on_django(shop: Shop, way: str) -> Iterator[Post]:
    alias = django_alias("postgresql", shop.database)
    fence = shop.fence(DjangoFence())

    def pay(lock: Any, then: Callable[[], object] = lambda: None) -> None:
        with fence.transaction(alias, lock), connections[alias].cursor() as cursor:
            cursor.execute(PAY)
            shop.reach(IN_PAYMENT)
            then()

    def update_stock() -> None:
        shop.reach(AFTER_PAYMENT)
        with fence.transaction(alias, shop.lock(shop.stock)):
            shop.reach(IN_STOCK)

    def with_statements(_request: object) -> HttpResponse:
        pay(shop.lock(shop.order))
        update_stock()
        return HttpResponse()

    def with_a_token(_request: object) -> HttpResponse:
        with shop.lock(shop.order) as token:
            pay(token)
            update_stock()
        return HttpResponse()

    def with_on_commit(_request: object) -> HttpResponse:
        pay(shop.lock(shop.order), then=lambda: on_commit(update_stock, using=alias))
        return HttpResponse()

    async def in_an_async_view(request: object) -> HttpResponse:
        return await sync_to_async(with_statements)(request)

    views = {
        "statements": with_statements,
        "token": with_a_token,
        "on_commit": with_on_commit,
        "async view": in_an_async_view,
    }
    view, _, setting = way.partition(" with ")
    if view == "async view":
        post = async_to_sync(test.AsyncClient(raise_request_exception=False).post)
    else:
        post = test.Client(raise_request_exception=False).post
    with pytest.MonkeyPatch.context() as patch, django_serving(views[view]):
        patch.setitem(connections.settings[alias], "ATOMIC_REQUESTS", bool(setting))
        try:
            yield lambda: post("/").status_code
        finally:
            connections[alias].close()


@contextmanager
def on_fastapi(shop: Shop, way: str) -> Iterator[Post]:
    url = sqlalchemy_url("postgresql", shop.database, "psycopg")
    engine = create_engine(url, poolclass=NullPool)
    async_engine = create_async_engine(url, poolclass=NullPool)
    fence = shop.fence(SQLAlchemyFence())
    token_type = Annotated[Any, fenced(shop.order, timeout=TIMEOUT_SECONDS, client=shop.client)]

    def pay(lock: Any) -> None:
        with Session(engine) as session, fence.transaction(session, lock):
            session.execute(text(PAY))
            shop.reach(IN_PAYMENT)

    def update_stock() -> None:
        shop.reach(AFTER_PAYMENT)
        with Session(engine) as session, fence.transaction(session, shop.lock(shop.stock)):
            shop.reach(IN_STOCK)

    async def pay_and_update_stock(lock: Any) -> str:
        async with AsyncSession(async_engine) as session:
            async with fence.transaction(session, lock):
                await session.execute(text(PAY))
                await asyncio.to_thread(shop.reach, IN_PAYMENT)
            await asyncio.to_thread(shop.reach, AFTER_PAYMENT)
            async with fence.transaction(session, shop.lock(shop.stock, fencedlock.asyncio)):
                await asyncio.to_thread(shop.reach, IN_STOCK)
        return "done"

    def with_statements() -> str:
        pay(shop.lock(shop.order))
        update_stock()
        return "done"

    async def with_async_statements() -> str:
        return await pay_and_update_stock(shop.lock(shop.order, fencedlock.asyncio))

    def with_fenced(token: token_type) -> str:
        pay(token)
        update_stock()
        return "done"

    async def with_async_fenced(token: token_type) -> str:
        return await pay_and_update_stock(token)

    def locked_transaction(token: token_type) -> Iterator[Session]:
        with Session(engine) as session, fence.transaction(session, token):
            yield session

    def with_a_dependency(
        session: Annotated[Session, Depends(locked_transaction, scope="function")],
    ) -> str:
        session.execute(text(PAY))
        shop.reach(IN_PAYMENT)
        shop.reach(AFTER_PAYMENT)
        with shop.lock(shop.stock):
            shop.reach(IN_STOCK)
        return "done"

    def with_a_stream(token: token_type) -> Iterator[str]:
        yield "paying"
        yield with_fenced(token)

    endpoints = {
        "statements": with_statements,
        "async statements": with_async_statements,
        "fenced": with_fenced,
        "async fenced": with_async_fenced,
        "committing dependency": with_a_dependency,
        "stream": with_a_stream,
    }
    app = FastAPI()
    app.add_middleware(LockErrorMiddleware)
    app.post("/")(endpoints[way])

    def post() -> int:
        response = post_to_asgi(app)
        is_broken_off = response.is_success and "done" not in response.text
        return 500 if is_broken_off else response.status_code

    yield post
