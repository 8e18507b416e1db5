"""What the Django programs share: a database, a checked transaction and a browser."""

import functools
from contextlib import contextmanager
from pathlib import Path

from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection, transaction
from django.test import Client, override_settings

from fencedlock.fencing.django import DjangoFence
from tests.ordinary.shop.models import Line, Order


@functools.cache
def migrated_database():
    call_command("migrate", run_syncdb=True, verbosity=0)
    User.objects.create_superuser("ada")
    for _ in range(3):
        Line.objects.create(order=Order.objects.create())
    connection.close()
    return Path("shop.db").read_bytes()


@contextmanager
def database():
    """Create a database with one superuser, and the orders 1 to 3 with one line each."""
    Path("shop.db").write_bytes(migrated_database())
    try:
        yield
    finally:
        connection.close()


@contextmanager
def checked(locks, name):
    """Acquire the lock, begin a transaction and check the token, as the manual says."""
    with locks.FairLock(name) as token, transaction.atomic():
        locks.fence(DjangoFence()).check("default", token)
        yield


@contextmanager
def browser(*urls):
    with override_settings(ROOT_URLCONF=urls):
        client = Client()
        client.force_login(User.objects.get())
        yield client
