"""The order of the decorators in ``docs/howto/scheduled-jobs.rst`` loses no update."""

from __future__ import annotations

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


def test_concurrent_jobs_commit_under_their_lock(
    database_server: Callable[[str], DatabaseServer],
) -> None:
    pytest.importorskip("django")
    database = database_server("postgresql").new_database()
    job = named_block(DOCS / "howto" / "scheduled-jobs.rst", "exclusive-above-atomic")
    arguments = [database["dbname"], database["user"], database["host"]]
    command = [sys.executable, "-c", PROJECT + job + JOBS, *arguments]
    subprocess.run(command, check=True, timeout=TIMEOUT_SECONDS)
