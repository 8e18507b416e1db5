"""Lock names and namespaces on PostgreSQL stay distinct, whatever characters they contain."""

import pytest

import fencedlock
from fencedlock._cli.main import main
from tests.backends.postgresql.databases import Database, NewDatabase
from tests.support.fixture_types import Connect

ODD_NAMES = [
    *("a\0b", "'", "''", "\\", "\\'", '"', "%", "%27", "_", "$$", "a/b", " ", "\n", "sweep"),
    *("\u00e4", "a\u0308", "\U0001f512", "'; DROP SCHEMA fencedlock CASCADE; --"),
    *("x" * 4096, "x" * 4095 + "y", "\U0001f512" * 1024, "x" * 289, "x" * 290),
]


@pytest.mark.parametrize(
    "encoding",
    ["UTF8", "LATIN1", "SQL_ASCII"],
)
def test_names_with_special_characters_are_distinct_locks(
    encoding: str, new_database: NewDatabase, connect: Connect
) -> None:
    client = connect(new_database(options=f"ENCODING {encoding} TEMPLATE template0").url())
    locks = [fencedlock.RLock(name, client=client) for name in ODD_NAMES]
    for lock in locks:
        assert lock.acquire(blocking=False)
    assert sorted(info.name for info in client.locks()) == sorted(ODD_NAMES)
    for prefix in ("%", "_", "'", "\\", "a", "x" * 4095, "\U0001f512"):
        expected = {name for name in ODD_NAMES if name.startswith(prefix)}
        assert {info.name for info in client.locks(prefix)} == expected
    for lock in locks:
        lock.release()
    assert not list(client.locks())


def test_namespaces_are_isolated(
    database: Database, connect: Connect, capfd: pytest.CaptureFixture[str]
) -> None:
    names = {"a": "b/one", "a/b": "one", "a'b": "two", "\u00e4" * 200: "three"}
    locks = [
        fencedlock.RLock(name, client=connect(database.url(namespace=each)))
        for each, name in names.items()
    ]
    for lock in locks:
        assert lock.acquire(blocking=False)
    for namespace, name in names.items():
        assert main(["ls", "--url", database.url(namespace=namespace)]) == 0
        _heading, line = capfd.readouterr().out.splitlines()
        assert name in line.split()
    for lock in locks:
        lock.release()
