"""``docs/howto/django.rst`` in its other setups, and its cache class for django-redis."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, Addresses, named_block, run_page
from tests.support.databases import DatabaseServer
from tests.support.servers import LockServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


@pytest.mark.parametrize("database", ["sqlite3", "postgresql"])
def test_the_guide_runs_with_django_fence_and_another_lock_server(
    database: str,
    database_server: Callable[[str], DatabaseServer],
    own_server: Callable[..., LockServer],
    tmp_path: Path,
) -> None:
    """``test_code_blocks.py`` runs the guide with its locks in PostgreSQL."""
    pytest.importorskip("django", reason="Django is not installed")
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
    text = (DOCS / "howto" / "django.rst").read_text("utf-8")
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    page = tmp_path / "django.rst"
    page.write_text(text, "utf-8")
    test_settings = "from settings import *\nfencedlock.configure('memory://')\n"
    (tmp_path / "test_settings.py").write_text(test_settings)

    output = run_page(page, tmp_path, Addresses("", own_server().url, ""), variables)
    assert output.splitlines()[:3] == ["{'paid': 30}", "423", "1"]
    assert "Found 3 test(s)." in output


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
