"""The fences on PostgreSQL use the search path only for the table names that they are given."""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import psycopg
import pytest
from psycopg import errors

from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.fencing.postgresql import PostgreSQLFence, PostgreSQLLockFence
from tests.fencing.stores import STORES, TABLES, Database, Store
from tests.support.logs import messages_except_pauses

OLD, NEW = FencingToken("accounts/a", 5), FencingToken("accounts/a", 6)
FENCE = PostgreSQLFence()

Connection = psycopg.Connection[Any]

FUNCTIONS = [
    "bool_or(boolean)",
    "cardinality(text[])",
    "concat(text,text)",
    "count()",
    "current_schemas(boolean)",
    "current_setting(text)",
    "current_setting(text,boolean)",
    "format(text,regclass)",
    "format(text,name,regclass)",
    "hashtext(text)",
    "pg_advisory_xact_lock(integer)",
    "pg_backend_pid()",
    "quote_ident(name)",
    "set_config(text,text,boolean)",
    "starts_with(name,text)",
    "string_agg(text,text)",
    "string_to_array(text,text)",
    "to_regclass(text)",
    "to_regprocedure(text)",
    "txid_current()",
    "unnest(name[])",
    "unnest(text[])",
]
OPERANDS = 'text,text bigint,bigint bigint,integer oid,oid oid,integer name,name "char","char"'
TYPES = ("text", "name", "oid", "regclass", "regprocedure", "record", "trigger")
CATALOGS = ("pg_class", "pg_inherits", "pg_locks", "pg_namespace", "pg_proc", "pg_trigger")
PLANTED_FIRST = "planted, pg_catalog, public"


@pytest.fixture
def database(new_database: Callable[[str], Database]) -> Database:
    return new_database("postgresql")


@pytest.fixture
def db(database: Database) -> Iterator[Connection]:
    settings: dict[str, Any] = {**database, "autocommit": True}
    with closing(psycopg.connect(**settings)) as connection:
        yield connection


@pytest.fixture
def _accounts(db: Connection) -> None:
    run(db, *TABLES)


def run(db: Connection, *statements: str) -> None:
    for statement in statements:
        db.execute(statement.encode())


def plant(db: Connection) -> None:
    """Fill the schema ``planted`` and the temporary schema with objects that fail when used."""
    fails = "RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE 'a planted object was used'; END $$"
    run(db, "CREATE SCHEMA planted", "CREATE COLLATION planted.\"C\" (locale = 'C')")
    run(db, *(f"CREATE FUNCTION planted.{function} {fails}" for function in FUNCTIONS))
    for operands in OPERANDS.split():
        left, right = operands.split(",")
        run(db, f"CREATE FUNCTION planted.compare({operands}) {fails}")
        for symbol in ("=", "<>", "<=", ">=", ">"):
            sides = f"LEFTARG = {left}, RIGHTARG = {right}"
            run(db, f"CREATE OPERATOR planted.{symbol} ({sides}, FUNCTION = planted.compare)")
    for schema in ("planted", "pg_temp"):
        run(db, *(f"CREATE TABLE {schema}.{name} ()" for name in (*TYPES, *CATALOGS)))


def write(db: Connection, fence: PostgreSQLFence, token: FencingToken) -> None:
    with db.transaction():
        fence.check(db, token)
        run(db, "UPDATE accounts SET balance = 1")


@pytest.mark.usefixtures("_accounts")
@pytest.mark.parametrize("table", ["fences", "public.fences"])
def test_the_fence_ignores_objects_that_shadow_pg_catalog(db: Connection, table: str) -> None:
    fence = PostgreSQLFence(table, strict=True)
    run(db, "CREATE TABLE events (day int) PARTITION BY RANGE (day)")
    plant(db)
    run(db, f"SET search_path = {PLANTED_FIRST}")
    fence.create(db)
    fence.protect(db, "accounts")
    fence.protect(db, "events")
    run(db, "CREATE TABLE public.early PARTITION OF events FOR VALUES FROM (0) TO (9)")
    write(db, fence, NEW)
    with pytest.raises(StaleTokenError):
        write(db, fence, OLD)
    for change in ("DELETE FROM accounts", "INSERT INTO early VALUES (1)"):
        with pytest.raises(errors.InsufficientPrivilege, match="has passed no check"):
            run(db, change)
    with pytest.raises(ConfigurationError, match="has used accounts"), db.transaction():
        run(db, "SELECT FROM accounts")
        fence.check(db, NEW)
    fence.unprotect(db, "accounts")
    run(db, "DELETE FROM accounts", 'DROP COLLATION planted."C"')  # nothing depends on it


@pytest.mark.usefixtures("_accounts")
def test_lock_fence_triggers_ignore_objects_that_shadow_pg_catalog(db: Connection) -> None:
    fence = PostgreSQLLockFence()
    fence.create(db)
    plant(db)
    run(db, f"SET search_path = {PLANTED_FIRST}")
    fence.protect(db, "accounts")
    with pytest.raises(errors.InsufficientPrivilege, match="has passed no check"):
        run(db, "DELETE FROM accounts")
    fence.unprotect(db, "accounts")
    run(db, "DELETE FROM accounts")


@pytest.mark.parametrize(
    "name", [name for name, store in STORES.items() if store.database_kind == "postgresql"]
)
def test_every_driver_ignores_objects_that_shadow_pg_catalog(
    name: str, db: Connection, database: Database, open_store: Callable[..., Store]
) -> None:
    store = open_store(name, database)
    store.prepare()
    plant(db)

    def check(token: FencingToken) -> None:
        store.begin()
        store.run(f"SET LOCAL search_path = {PLANTED_FIRST}")
        store.check(token)
        store.commit()

    check(NEW)
    with pytest.raises(StaleTokenError):
        check(OLD)
    store.rollback()


@pytest.mark.usefixtures("_accounts")
def test_protect_and_unprotect_leave_the_search_path_unchanged(db: Connection) -> None:
    with db.transaction():
        run(db, "SET LOCAL search_path = public, other")
        FENCE.protect(db, "accounts")
        FENCE.unprotect(db, "accounts")
        assert db.execute("SHOW search_path").fetchall() == [("public, other",)]
    assert db.execute("SHOW search_path").fetchall() == [('"$user", public',)]


@pytest.mark.usefixtures("_accounts")
@pytest.mark.parametrize("schema", ["own", "pg_temp"])
def test_a_table_that_shadows_the_fence_table_is_refused(db: Connection, schema: str) -> None:
    FENCE.create(db)
    write(db, FENCE, NEW)
    run(db, "CREATE SCHEMA own", "SET search_path = own, public")
    run(db, f"CREATE TABLE {schema}.fences (LIKE public.fences INCLUDING ALL)")
    with pytest.raises(ConfigurationError, match=rf"in {schema}\w*, public"):
        write(db, FENCE, OLD)
    write(db, PostgreSQLFence("public.fences"), NEW)
    if schema == "own":
        with pytest.raises(errors.AmbiguousAlias, match="in each of the schemas"):
            FENCE.protect(db, "accounts")


@pytest.mark.usefixtures("_accounts")
def test_a_temporary_fence_table_is_refused(db: Connection) -> None:
    run(db, "SET search_path = pg_temp, public")
    FENCE.create(db)
    with pytest.raises(ConfigurationError, match="must not be temporary"):
        write(db, FENCE, NEW)


@pytest.mark.usefixtures("_accounts")
def test_a_protected_table_requires_a_check_in_its_own_fence_table(
    db: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    run(db, "CREATE SCHEMA ann", "CREATE SCHEMA bob", "SET search_path = ann, public")
    FENCE.create(db)
    FENCE.protect(db, "accounts")
    write(db, FENCE, NEW)
    assert not messages_except_pauses(caplog)
    run(db, "SET search_path = bob, public")
    FENCE.create(db)
    assert "another schema has a table of that name" in caplog.text
    FENCE.protect(db, "accounts")
    with pytest.raises(errors.InsufficientPrivilege, match="in another fence table"):
        write(db, FENCE, OLD)
    run(db, "ALTER SCHEMA ann RENAME TO app")
    with db.transaction():
        PostgreSQLFence("app.fences").check(db, NEW)
        write(db, FENCE, OLD)  # a further check does not undo the first one


def test_each_tenant_may_have_a_fence_table(db: Connection) -> None:
    for tenant, token in (("first", NEW), ("second", OLD)):
        run(db, f"CREATE SCHEMA {tenant}", f"SET search_path = {tenant}, public", *TABLES)
        FENCE.create(db)
        FENCE.protect(db, "accounts")
        write(db, FENCE, token)
