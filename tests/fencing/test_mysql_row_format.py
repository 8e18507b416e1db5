"""The fence table on a server whose default row format allows only short keys."""

import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fencedlock import FencingToken
from fencedlock.fencing.django import DjangoFence
from tests.fencing.stores import Store, django_alias
from tests.support.databases import MariaDBServer


@pytest.fixture(scope="module")
def compact_server() -> Iterator[MariaDBServer]:
    """A server of its own, because the setting is global."""
    with tempfile.TemporaryDirectory(prefix="fl") as folder:
        server = MariaDBServer(Path(folder), "--innodb-default-row-format=compact")
        yield server
        server.stop()


@pytest.mark.parametrize("kind", ["pymysql", "sqlalchemy-mysql", "django-mysql"])
def test_the_table_holds_the_longest_name(
    kind: str, compact_server: MariaDBServer, open_store: Callable[..., Store]
) -> None:
    store = open_store(kind, compact_server.new_database())
    store.create()
    store.begin()
    store.check(FencingToken("a" * 2600, 1))
    store.commit()


def test_django_creates_a_table_of_another_name(compact_server: MariaDBServer) -> None:
    from django.db import connections

    alias = django_alias("mysql", compact_server.new_database())
    DjangoFence("created").create(alias)
    with connections[alias].cursor() as cursor:
        cursor.execute(DjangoFence("migrated").ddl(alias))
    assert connections[alias].introspection.table_names() == ["created", "migrated"]
    connections[alias].close()
