"""``docs/howto/django.rst`` in its other setups, and its cache class for django-redis."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, Addresses, Section, named_block, run_page
from tests.support.databases import DatabaseServer
from tests.support.servers import LockServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


DESCRIBED = """
.. code-block:: python
   :caption: settings.py

   ALLOWED_HOSTS = ["localhost"]
   CACHES = {
       "default": {
           "BACKEND": "fencedlock.contrib.django.RedisCache",
           "LOCATION": "redis://localhost:6379/0",
       }
   }

.. code-block:: python

   import os

   import django
   import fencedlock
   from django.core.management import call_command
   from django.test import Client

   os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
   django.setup()
   call_command("migrate", run_syncdb=True, verbosity=0)

   http = Client(headers={"Host": "localhost"})
   response = http.post("/orders/7/pay", {"amount": 30})
   print(response.json())

   with fencedlock.Lock("orders/7"):  # somebody else is working on the order
       response = http.post("/orders/7/pay", {"amount": 30})
       print(response.status_code)

   import fencedlock.asyncio
   from asgiref.sync import async_to_sync, sync_to_async
   from django.db import transaction

   from shop.models import Order
   from shop.views import fence


   def refund(token, order_id):
       with transaction.atomic():
           fence.check("default", token)
           return Order.objects.filter(id=order_id).update(paid=0)


   async def refund_order(order_id):
       lock = fencedlock.asyncio.FairLock(f"orders/{order_id}")
       async with lock.within(1) as token:
           return await sync_to_async(refund)(token, order_id)


   print(async_to_sync(refund_order)(7))

   from django.core.cache import cache

   with cache.lock("import", timeout=30) as lock:
       print(lock.fencing_token)
"""
"""Calls the guide's view, and does what the guide says about async views and ``cache.lock()``."""


def assert_the_guide_runs(
    changes: dict[str, str], folder: Path, redis: LockServer, variables: dict[str, str]
) -> None:
    pytest.importorskip("django", reason="Django is not installed")
    text = (DOCS / "howto" / "django.rst").read_text("utf-8") + DESCRIBED
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    output = run_page(Section("", text), folder, Addresses("", redis.url, ""), variables)
    assert output.splitlines()[:3] == ["{'paid': 30}", "423", "1"]
    assert "Found 3 test(s)." in output


@pytest.mark.fencedlock("shop")
def test_the_guide_runs_with_its_locks_in_postgresql(
    database_server: Callable[[str], DatabaseServer],
    own_server: Callable[..., LockServer],
    tmp_path: Path,
) -> None:
    address = database_server("postgresql").new_database("shop")
    variables = {"PGHOST": address["host"], "PGUSER": address["user"]}
    assert_the_guide_runs({}, tmp_path, own_server(), variables)


@pytest.mark.parametrize("database", ["sqlite3", "postgresql"])
def test_the_guide_runs_with_django_fence_and_another_lock_server(
    database: str,
    database_server: Callable[[str], DatabaseServer],
    own_server: Callable[..., LockServer],
    tmp_path: Path,
) -> None:
    variables = {}
    changes = {
        "django://": "redis://localhost:6379/0",
        "fencing.postgresql": "fencing.django",
        "PostgreSQLLockFence": "DjangoFence",
        '["shop"]': '["shop", "fencedlock.fencing.django"]',
        "--settings settings": "--settings test_settings",
    }
    if database == "postgresql":
        address = database_server(database).new_database()
        variables = {"PGHOST": address["host"], "PGUSER": address["user"]}
        changes['"NAME": "shop"'] = f'"NAME": "{address["dbname"]}"'
    else:
        changes['postgresql", "NAME": "shop"'] = 'sqlite3", "NAME": "shop.db"'
    test_settings = "from settings import *\nfencedlock.configure('memory://')\n"
    (tmp_path / "test_settings.py").write_text(test_settings)
    assert_the_guide_runs(changes, tmp_path, own_server(), variables)


@pytest.mark.slow
def test_locks_of_the_django_redis_cache_class_have_fencing_tokens(
    own_server: Callable[..., LockServer],
) -> None:
    code = named_block(DOCS / "howto" / "django.rst", "django-redis-cache")
    code += """
import sys
from django.conf import settings

settings.configure()
with Cache(sys.argv[1], {}).lock("import", timeout=30) as lock:
    assert lock.fencing_token
"""
    subprocess.run([sys.executable, "-c", code, own_server().url], check=True)
