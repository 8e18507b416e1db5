"""The decorators work with Django and Celery as ``docs/howto/scheduled-jobs.rst`` says."""

import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.docs.pages import DOCS, TIMEOUT_SECONDS, named_block
from tests.support.databases import DatabaseServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")

PROJECT = """
import sys
from concurrent.futures import ThreadPoolExecutor

import django, fencedlock
from django.conf import settings
from django.db import connection, models, transaction

fencedlock.configure("memory://")
database = dict(zip(["NAME", "USER", "HOST"], sys.argv[1:]))
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
django.setup()

class Account(models.Model):
    balance = models.IntegerField()

    class Meta:
        app_label = "shop"

    def save(self, **options):
        super().save(**options)
        transaction.on_commit(lambda: fencedlock.assert_held("accounts/1"))

with connection.schema_editor() as editor:
    editor.create_model(Account)
Account.objects.bulk_create([Account(id=1, balance=100)])
"""

JOBS = """
with ThreadPoolExecutor(4) as threads:
    list(threads.map(add_fee, [1] * 40))
assert Account.objects.get().balance == 60
"""

CELERY_TASKS = """
import celery, fencedlock

fencedlock.configure("memory://")
app = celery.Celery("shop")

@app.task
@fencedlock.limited("pdf-renderer", 3, busy="retry")
def render_invoice(invoice_id):
    return f"invoice-{invoice_id}.pdf"

@app.task
@fencedlock.exclusive("accounts/{account_id}", busy="retry")
def add_interest(account_id):
    return fencedlock.assert_held(f"accounts/{account_id}").lock

@app.task
def ship(order_id, secret):
    with fencedlock.Lock(f"orders/{order_id}").attaching(secret, or_acquire_within=60) as token:
        return int(token)

assert render_invoice.apply([42]).get() == "invoice-42.pdf"
assert add_interest.apply(["a"]).get() == "accounts/a"

lock = fencedlock.Lock("orders/7")
with lock.within(2) as token:
    secret = lock.detach(ttl=60)
    assert ship.apply([7, secret]).get() == int(token)
assert ship.apply([7, secret]).get() > int(token)  # a second delivery acquires the lock anew
"""


def test_concurrent_jobs_commit_under_their_lock(
    database_server: Callable[[str], DatabaseServer],
) -> None:
    pytest.importorskip("django")
    database = database_server("postgresql").new_database()
    job = named_block(DOCS / "howto" / "scheduled-jobs.rst", "exclusive-above-atomic")
    arguments = [database["dbname"], database["user"], database["host"]]
    command = [sys.executable, "-c", PROJECT + job + JOBS, *arguments]
    subprocess.run(command, check=True, timeout=TIMEOUT_SECONDS)


def test_celery_tasks_can_be_limited_get_their_token_and_take_over_a_lock() -> None:
    pytest.importorskip("celery")
    subprocess.run([sys.executable, "-c", CELERY_TASKS], check=True, timeout=TIMEOUT_SECONDS)
