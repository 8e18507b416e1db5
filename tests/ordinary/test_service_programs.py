"""Programs that use FastAPI and Celery."""

import asyncio
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import httpx
from celery import Celery, chain
from celery.contrib.testing.worker import start_worker
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException
from fastapi.responses import JSONResponse
from pydantic import BaseModel
from sqlalchemy.orm import Session

from tests.ordinary.bank import FENCE, Account, balances, bank
from tests.ordinary.twice import gives


def account_lock(number: int):
    return f"accounts/{number}"


def client_of(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://testserver")


@gives(([200, 200, 200, 402, 402], [10, 100]), using=bank)
async def test_concurrent_requests_do_not_overdraw_an_account(locks, engine):
    app = FastAPI()

    def transaction(token: Annotated[object, locks.fenced(account_lock)]):
        with Session(engine) as session, session.begin():
            locks.fence(FENCE).check(session, token)
            yield session

    @app.post("/accounts/{number}/withdraw")
    def withdraw(number: int, session: Annotated[Session, Depends(transaction, scope="function")]):
        account = session.get(Account, number)
        if account.balance < 30:
            raise HTTPException(402)
        account.balance -= 30

    async with client_of(app) as client:
        responses = await asyncio.gather(*(client.post("/accounts/1/withdraw") for _ in range(5)))
    return sorted(response.status_code for response in responses), balances(engine)


@gives(["closed 1", "mailed 1"])
async def test_a_background_task_takes_the_lock_of_its_request(locks):
    app = FastAPI()
    events = []

    @locks.requires("accounts/{number}")
    def record(event, number):
        events.append(f"{event} {number}")

    @locks.exclusive("accounts/{number}")
    def send_mail(number):
        record("mailed", number)

    @app.delete("/accounts/{number}", dependencies=[locks.fenced(account_lock)])
    def close(number: int, tasks: BackgroundTasks):
        record("closed", number)
        tasks.add_task(send_mail, number)

    async with client_of(app) as client:
        await client.delete("/accounts/1")
    return events


@gives([{"tenant": "acme", "text": "HI"}, {"length": 2}])
async def test_decorated_endpoints_take_and_return_models_and_responses(locks):
    app = FastAPI()

    class Prompt(BaseModel):
        tenant: str
        text: str

    @app.post("/shout")
    @locks.limited("model/{prompt.tenant}", 2)
    async def shout(prompt: Prompt) -> Prompt:
        return prompt.model_copy(update={"text": prompt.text.upper()})

    @app.post("/count")
    @locks.exclusive("counts/{prompt.tenant}")
    def count(prompt: Prompt):
        return JSONResponse({"length": len(prompt.text)})

    body = {"tenant": "acme", "text": "hi"}
    async with client_of(app) as client:
        return [(await client.post(path, json=body)).json() for path in ("/shout", "/count")]


@contextmanager
def celery_app():
    with Celery(broker="memory://", backend="cache+memory://", fixups=[]) as app:
        app.conf.broker_transport_options = {"polling_interval": 0.01}
        app.conf.worker_hijack_root_logger = False
        yield app


@gives([1, 2, 3, 4, 5, 6], using=celery_app)
def test_a_celery_worker_with_threads_gives_each_invoice_its_own_number(locks, app):
    counter = Path("counter")
    counter.write_text("0")

    @app.task(shared=False)
    @locks.exclusive("invoices/{shop}")
    def next_number(shop):
        number = int(counter.read_text()) + 1
        counter.write_text(str(number))
        return number

    with start_worker(app, pool="threads", concurrency=3, perform_ping_check=False):
        results = [next_number.delay("north") for _ in range(6)]
        return sorted(result.get(timeout=60, interval=0.01) for result in results)


@gives("synced 7 after 2 retries", using=celery_app)
def test_a_bound_celery_task_retries_itself(locks, app):
    @app.task(bind=True, shared=False, autoretry_for=[ConnectionError])
    @locks.exclusive("sync/{user_id}", busy="retry")
    def sync(self, user_id):
        if self.request.retries < 2:
            raise ConnectionError
        return f"synced {user_id} after {self.request.retries} retries"

    return sync.apply([7]).get()


@gives(12, using=celery_app)
def test_a_decorated_function_returns_the_result_of_a_celery_chain(locks, app):
    app.conf.task_always_eager = True

    @app.task(shared=False)
    @locks.limited("workers", 2)
    def double(number):
        return 2 * number

    @locks.exclusive("dispatch")
    def dispatch():
        return chain(double.s(3), double.s()).delay()

    return dispatch().get()
