"""Which work counts as a commit of a web request. ``test_payments.py`` has the ordinary cases."""

import asyncio
import sqlite3
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import aiosqlite
import httpx
import pytest
from django import test
from django.db import connections
from django.db.transaction import atomic
from django.http import HttpResponse
from fastapi import BackgroundTasks, Depends, FastAPI
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

import fencedlock
import fencedlock.asyncio
from fencedlock._core.web_requests import current_request
from fencedlock.compat import redis_py
from fencedlock.contrib.asgi import LockErrorMiddleware
from fencedlock.contrib.fastapi import fenced
from fencedlock.fencing.sqlite import SQLiteFence
from fencedlock.testing import hold_elsewhere, lose
from tests.fencing.conftest import new_database  # noqa: F401
from tests.integrations.payments import PAY, django_serving, post_to_asgi
from tests.support.django_bank import bank, deposit, open_bank  # noqa: F401

# ruff: noqa: F811 - the fixtures are imported

FENCE = SQLiteFence()


class Till:
    """Saves payments in SQLite. Somebody else holds the lock ``busy``."""

    def __init__(self, path, client):
        self.path = path
        self.client = client
        with self.connect() as db:
            FENCE.create(db)
            db.execute("CREATE TABLE payments (amount)")

    def connect(self):
        return closing(sqlite3.connect(self.path, autocommit=True))

    def lock(self, name="order", api=fencedlock):
        return api.RLock(name, client=self.client).within(0)

    def pay(self, lock=None, then=lambda _db: None):
        with self.connect() as db, FENCE.transaction(db, lock or self.lock()):
            db.execute(PAY)
            then(db)

    def meet_a_busy_lock(self):
        with self.lock("busy"):
            pass

    def count(self):
        with self.connect() as db:
            return db.execute("SELECT count(*) FROM payments").fetchone()[0]


@pytest.fixture
def till(tmp_path, connect, name):
    client = connect(f"memory://{name.encode().hex()}")
    with hold_elsewhere("busy", client=client):
        yield Till(tmp_path / "shop.db", client)


def app_of(endpoint):
    app = FastAPI()
    app.add_middleware(LockErrorMiddleware)
    app.post("/")(endpoint)
    return app


def status_of(endpoint):
    return post_to_asgi(app_of(endpoint)).status_code


# --- ASGI


def test_starlette_responds_without_naming_the_lock_and_the_log_names_it(till, caplog):
    app = Starlette(routes=[Route("/", lambda _: till.meet_a_busy_lock(), methods=["POST"])])
    app.add_middleware(LockErrorMiddleware)
    response = post_to_asgi(app)
    assert (response.status_code, response.headers["Retry-After"]) == (423, "1")
    assert response.json() == {"detail": "the resource is locked"}
    assert "responding to '/' with 423: lock 'busy' is busy" in caplog.text


def test_the_error_says_once_why_it_is_no_423(till):
    lock = fenced("busy", timeout=0, client=till.client)
    paying = Depends(lambda: till.pay())
    app = app_of(lambda _paid=paying, _token=lock: None)

    async def post():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
            await http.post("http://shop/")

    with pytest.raises(fencedlock.AcquireTimeoutError) as caught:
        asyncio.run(post())
    (note,) = caught.value.__notes__
    assert note.startswith("The response is not 423")


def test_a_dependency_that_commits_while_the_423_passes_it_counts(till):
    def metered():
        try:
            yield
        finally:
            till.pay()

    lock = fenced("busy", timeout=0, client=till.client)
    metering = Depends(metered)
    assert (status_of(lambda _metered=metering, _token=lock: None), till.count()) == (500, 1)


def test_the_applications_own_status_is_kept_after_a_commit(till):
    assert status_of(lambda: till.pay() or Response(status_code=409)) == 409


def test_a_transaction_that_was_rolled_back_does_not_count(till):
    def endpoint():
        with suppress(ZeroDivisionError):
            till.pay(then=lambda _db: 1 / 0)
        till.meet_a_busy_lock()

    assert (status_of(endpoint), till.count()) == (423, 0)


def test_a_transaction_that_has_failed_but_may_have_committed_counts(till):
    def endpoint():
        with suppress(RuntimeError):
            till.pay(then=lambda db: db.execute("COMMIT"))
        till.meet_a_busy_lock()

    assert (status_of(endpoint), till.count()) == (500, 1)


def test_a_transaction_that_is_still_running_counts(till):
    async def main():
        has_begun, may_commit = asyncio.Event(), asyncio.Event()
        tasks = []

        async def pay():
            async with aiosqlite.connect(till.path) as db:
                async with FENCE.transaction(db, till.lock(api=fencedlock.asyncio)):
                    await db.execute(PAY)
                    has_begun.set()
                    await may_commit.wait()

        async def endpoint():
            tasks.append(asyncio.create_task(pay()))
            await has_begun.wait()
            await asyncio.to_thread(till.meet_a_busy_lock)

        transport = httpx.ASGITransport(app_of(endpoint), raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport) as http:
            response = await http.post("http://shop/")
        may_commit.set()
        await tasks[0]
        return response.status_code

    assert (asyncio.run(main()), till.count()) == (500, 1)


def test_a_thread_without_the_context_counts_through_the_token(till):
    def endpoint():
        with till.lock() as token:
            pool.submit(till.pay, token).result()
        till.meet_a_busy_lock()

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(current_request.get).result() is None
        assert (status_of(endpoint), till.count()) == (500, 1)


def test_the_token_of_a_drop_in_lock_leads_to_its_request_too(till, raw, name):
    def endpoint():
        with redis_py.Lock(raw, name, timeout=60) as lock:
            pool.submit(till.pay, lock.fencing_token).result()
        till.meet_a_busy_lock()

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(current_request.get).result() is None
        assert (status_of(endpoint), till.count()) == (500, 1)


def test_a_request_to_another_application_of_the_process_counts(till):
    inner = app_of(lambda: till.pay())

    async def endpoint():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(inner)) as http:
            (await http.post("http://shop/")).raise_for_status()
        await asyncio.to_thread(till.meet_a_busy_lock)

    assert (status_of(endpoint), till.count()) == (500, 1)


def test_a_second_middleware_knows_the_same_commits(till):
    app = app_of(lambda: (till.pay(), till.meet_a_busy_lock()))
    app.add_middleware(LockErrorMiddleware)
    assert (post_to_asgi(app).status_code, till.count()) == (500, 1)


def test_the_commit_of_an_earlier_request_does_not_count(till):
    app = app_of(lambda: till.pay())
    app.post("/busy")(lambda: till.meet_a_busy_lock())

    async def main():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
            return [(await http.post(f"http://shop/{url}")).status_code for url in ("", "busy")]

    assert asyncio.run(main()) == [200, 423]


@pytest.mark.parametrize("has_middleware", [True, False])
def test_fenced_only_logs_a_loss_after_the_commit(has_middleware, till, caplog):
    lock = fenced("order", client=till.client)
    app = app_of(lambda token=lock: (till.pay(token), lose("order")))
    if not has_middleware:
        app.user_middleware.clear()
    assert (post_to_asgi(app).status_code, till.count()) == (200, 1)
    assert "lock 'order' was lost" in caplog.text


def test_the_loss_of_a_lock_without_a_commit_of_its_own_is_still_an_error(till):
    def endpoint():
        till.pay()
        with till.lock("file"):
            lose("file")

    assert status_of(endpoint) == 500


def test_a_job_and_a_background_task_still_get_the_error_of_a_loss_after_the_commit(till):
    ended = []

    def job():
        with pytest.raises(fencedlock.LockLostError), till.lock() as token:
            till.pay(token)
            lose("order")
        ended.append(True)

    def endpoint(tasks: BackgroundTasks):
        tasks.add_task(job)

    job()
    assert (status_of(endpoint), ended) == (200, [True, True])


def test_an_error_after_the_start_of_the_response_stays_an_error(till):
    async def app(scope, receive, send):
        await Response()(scope, receive, send)
        await asyncio.to_thread(till.meet_a_busy_lock)

    sent = []

    async def send(message):
        sent.append(message.get("status"))

    with pytest.raises(fencedlock.AcquireTimeoutError):
        asyncio.run(LockErrorMiddleware(app)({"type": "http", "path": "/"}, None, send))
    assert sent == [200, None]


# --- Django


def pay(bank, lock=None):
    with bank.fence.transaction(bank.alias, lock or bank.lock()):
        deposit(bank.accounts.get())


def django_status(bank, work):
    """Return the status of a view that does the work, and then finds a lock busy."""

    def view(_request):
        work()
        with bank.lock("busy").within(0):
            return HttpResponse()

    with django_serving(view), hold_elsewhere("busy", client=bank.client):
        return test.Client(raise_request_exception=False).post("/").status_code


@pytest.mark.parametrize("bank", ["sqlite", "postgresql", "mysql"], indirect=True)
@pytest.mark.parametrize(("paid_before", "status"), [(0, 423), (1, 500)])
def test_a_savepoint_that_was_rolled_back_does_not_count(paid_before, status, bank):
    def work():
        with atomic(bank.alias):
            if paid_before:
                pay(bank, bank.lock("earlier"))
            with suppress(KeyError), atomic(bank.alias):
                pay(bank)
                raise KeyError

    assert (django_status(bank, work), bank.balance()) == (status, paid_before)


def metering(get_response):
    """A middleware that commits after the view."""

    def call(request):
        response = get_response(request)
        request.meter()
        return response

    return call


def test_an_inner_middleware_that_commits_while_the_423_passes_it_counts(bank):
    def view(request):
        request.meter = lambda: pay(bank)
        with bank.lock("busy").within(0):
            return HttpResponse()

    inner = test.modify_settings(MIDDLEWARE={"append": f"{__name__}.metering"})
    with django_serving(view), inner, hold_elsewhere("busy", client=bank.client):
        status = test.Client(raise_request_exception=False).post("/").status_code
    assert (status, bank.balance()) == (500, 1)


def test_a_rollback_after_the_commit_does_not_undo_it(bank):
    def work():
        with atomic(bank.alias):
            pay(bank)
        with suppress(KeyError), atomic(bank.alias):
            pay(bank)
            raise KeyError

    assert (django_status(bank, work), bank.balance()) == (500, 1)


def test_a_loss_is_an_error_again_once_the_commit_was_rolled_back(bank):
    def work():
        with bank.lock() as token:
            with suppress(KeyError), atomic(bank.alias):
                pay(bank, token)
                raise KeyError
            lose("account")

    assert (django_status(bank, work), bank.balance()) == (409, 0)


@pytest.mark.parametrize(("is_atomic", "outcome"), [(True, (423, 0)), (False, (500, 1))])
def test_a_test_case_gets_the_same_status_as_production(is_atomic, outcome, bank, monkeypatch):
    monkeypatch.setitem(connections.settings[bank.alias], "ATOMIC_REQUESTS", is_atomic)

    def assert_outcome():
        assert (django_status(bank, lambda: pay(bank)), bank.balance()) == outcome

    class Case(test.TestCase):
        databases = {bank.alias}  # noqa: RUF012 - Django's own declaration

        def runTest(self):
            assert_outcome()

    unittest.TestSuite([Case()]).debug()
    assert_outcome()


def test_the_thread_of_a_django_view_is_a_job_again_after_the_response(bank):
    assert django_status(bank, lambda: None) == 423
    with pytest.raises(fencedlock.LockLostError), bank.lock() as token:
        pay(bank, token)
        lose("account")
