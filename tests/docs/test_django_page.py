"""``docs/howto/django.rst`` in its other setups, and its cache class for django-redis."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import fencedlock
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.docs.pages import DOCS, Addresses, Section, named_block, run_page
from tests.support.databases import DatabaseServer
from tests.support.postgresql_servers import any_postgresql
from tests.support.servers import LockServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


DESCRIBED = """
.. code-block:: python
   :caption: settings.py

   ALLOWED_HOSTS = ["localhost"]
   SECRET_KEY = "none"
   STATIC_URL = "/static/"
   INSTALLED_APPS += [
       f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "sessions", "messages")
   ]
   MIDDLEWARE += [
       "django.contrib.sessions.middleware.SessionMiddleware",
       "django.contrib.auth.middleware.AuthenticationMiddleware",
       "django.contrib.messages.middleware.MessageMiddleware",
   ]
   PROCESSORS = [
       "django.template.context_processors.request",
       "django.contrib.auth.context_processors.auth",
       "django.contrib.messages.context_processors.messages",
   ]
   TEMPLATES = [
       {
           "BACKEND": "django.template.backends.django.DjangoTemplates",
           "APP_DIRS": True,
           "OPTIONS": {"context_processors": PROCESSORS},
       }
   ]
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

   call_command("remind")
   assert Order.objects.get().note == "Please pay"

   from html.parser import HTMLParser

   from django.contrib import admin
   from django.contrib.auth.models import User
   from django.urls import clear_url_caches, path
   from fencedlock.testing import hold_elsewhere

   from shop import views


   def form_of(url):
       found, parser = {}, HTMLParser()
       parser.handle_starttag = lambda tag, pairs: tag == "input" and found.update(
           {dict(pairs).get("name"): dict(pairs).get("value", "")}
       )
       parser.feed(http.get(url).text)
       return {name: value for name, value in found.items() if name and name[0] != "_"}


   views.urlpatterns = [*views.urlpatterns, path("admin/", admin.site.urls)]
   clear_url_caches()
   http.force_login(User.objects.create_superuser("clerk"))
   orders = "/admin/shop/order/"
   form, rows = form_of(f"{orders}7/change/"), form_of(orders) | {"_save": "Save"}
   http.post("/orders/7/pay", {"amount": 5})
   http.post(f"{orders}7/change/", form | {"note": "call back"})
   assert Order.objects.values_list("paid", "note").get() == (5, "call back")
   deletion = {"action": "delete_selected", "_selected_action": 7, "post": "yes"}
   with hold_elsewhere("orders/7"):
       for url, data in (
           (orders, rows | {"form-0-note": "edited"}),
           (f"{orders}7/delete/", {"post": "yes"}),
           (orders, deletion),
       ):
           busy = http.post(url, data)
           assert (busy.status_code, busy["Retry-After"]) == (423, "1")
           assert "orders/7" not in busy.text
   http.post(orders, rows | {"form-0-note": "edited"})
   assert Order.objects.values_list("paid", "note").get() == (5, "edited")
   http.post(f"{orders}add/", {"id": 8, "paid": 0})
   http.post(orders, deletion)
   assert Order.objects.get().id == 8

   fencedlock.configure("redis://127.0.0.1:1")
   assert http.post("/orders/8/pay", {"amount": 5}).status_code == 503
"""
"""Uses the guide's view, command and admin, and follows its advice on async views and caches."""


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


def test_the_migration_lets_a_role_without_privileges_use_locks(own_server, tmp_path):
    server = own_server(any_postgresql())
    server.sql("CREATE ROLE shop_app LOGIN")
    migrations = tmp_path / "shop" / "migrations"
    migrations.mkdir(parents=True)
    (migrations / "__init__.py").touch()
    code = named_block(DOCS / "howto" / "django.rst", "django-roles")
    (migrations / "0001_locks.py").write_text(code)
    database = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": server.port}
    database["ENGINE"] = "django.db.backends.postgresql"
    settings = f"INSTALLED_APPS = ['shop']\nDATABASES = {{'default': {database!r}}}"
    (tmp_path / "settings.py").write_text(settings)
    command = [sys.executable, "-m", "django", "migrate", "--settings", "settings"]
    subprocess.run(command, cwd=tmp_path, check=True)
    url = f"postgresql://shop_app@127.0.0.1:{server.port}/postgres"
    with fencedlock.connect(url) as client, server.connect(user="shop_app") as db:
        with PostgreSQLLockFence(client).transaction(db, fencedlock.Lock("x", client=client)):
            limit = db.execute("SHOW idle_in_transaction_session_timeout").fetchone()
    assert limit == ("5min",)
