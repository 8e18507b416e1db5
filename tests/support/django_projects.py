"""Runs code in a Django project whose locks use ``django://``."""

import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.postgresql_servers import PostgreSQLLockServer, any_postgresql

pytest.importorskip("django")


@pytest.fixture
def server_kind() -> str:
    return any_postgresql()


class Project:
    """A Django project with a development database of its own."""

    def __init__(self, server: PostgreSQLLockServer, folder: Path) -> None:
        self.server = server
        self.folder = folder
        self.name = f"shop_{uuid4().hex[:8]}"
        server.sql(f"CREATE DATABASE {self.name}")
        self.database: dict[str, object] = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": self.name,
            "USER": "postgres",
            "HOST": "127.0.0.1",
            "PORT": server.port,
        }

    def run(self, code: str, *command: str, url: str = "django://") -> str:
        """Save the code as the app ``shop``, and run a command of Django."""
        (self.folder / "shop").mkdir()
        (self.folder / "shop" / "__init__.py").touch()
        (self.folder / "shop" / "models.py").write_text(PRELUDE + code)
        (self.folder / "settings.py").write_text(
            f"import fencedlock\nfencedlock.configure({url!r})\nINSTALLED_APPS = ['shop']\n"
            f"DATABASES = {{'default': {self.database!r}, 'lite': {SQLITE!r}}}\n"
        )
        done = subprocess.run(
            [sys.executable, "-m", "django", *command, "--settings", "settings"],
            capture_output=True,
            text=True,
            cwd=self.folder,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def has_schema(self) -> bool:
        """Return True if the development database has the schema of fencedlock."""
        with self.server.connect(dbname=self.name) as db:
            return db.execute("SELECT to_regnamespace('fencedlock')").fetchall() != [(None,)]

    def lock_keys(self) -> list[str]:
        """Return the keys of the locks that were taken in the development database."""
        if not self.has_schema():
            return []
        with self.server.connect(dbname=self.name) as db:
            return [key for (key,) in db.execute("SELECT key FROM fencedlock.locks")]


SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}

PRELUDE = """
import asyncio, fencedlock, fencedlock.asyncio
from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.db.models.signals import post_migrate
from django.test import SimpleTestCase, TestCase
from fencedlock.fencing.postgresql import PostgreSQLLockFence

LOCK, FENCE = fencedlock.RLock("orders"), PostgreSQLLockFence()

def pay(**_):
    with LOCK.within(30) as token, transaction.atomic():
        FENCE.check("default", token)
"""


@pytest.fixture
def project(backend: PostgreSQLLockServer, tmp_path: Path) -> Project:
    return Project(backend, tmp_path)
