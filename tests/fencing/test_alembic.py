"""Alembic's autogenerate creates the fence table, and never drops a table of fencedlock."""

from collections.abc import Callable, Iterator
from typing import Any
from uuid import uuid4

import pytest
import sqlalchemy as sa
from alembic.autogenerate import (
    compare_metadata,
    produce_migrations,
    render_op_text,
)
from alembic.autogenerate.api import AutogenContext
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import Column, Connection, Integer, MetaData, Table, text

from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.contrib.alembic import ignore_lock_tables
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from fencedlock.fencing.sqlalchemy import SQLAlchemyFence
from tests.fencing.stores import Database, sqlalchemy_url
from tests.support.databases import USES_MYSQL

DRIVERS = {"postgresql": "psycopg", "sqlite": "pysqlite", "mysql": "pymysql"}
CONVENTION = {"pk": "pk_%(table_name)s", "ix": "ix_%(column_0_label)s"}

on_postgresql = pytest.mark.parametrize("db", ["postgresql"], indirect=True)


@pytest.fixture(params=[*DRIVERS, "mariadb"])
def db(
    request: pytest.FixtureRequest, new_database: Callable[[str], Database]
) -> Iterator[Connection]:
    if request.param == "mariadb" and USES_MYSQL:
        pytest.skip("SQLAlchemy's dialect for MariaDB refuses MySQL")
    kind = request.param.replace("mariadb", "mysql")
    url = sqlalchemy_url(kind, new_database(kind), DRIVERS[kind])
    engine = sa.create_engine(url.set(drivername=f"{request.param}+{DRIVERS[kind]}"))
    with engine.connect() as connection:
        yield connection
    engine.dispose()


def context_of(db: Connection, **options: Any) -> MigrationContext:
    compare = {"compare_type": True, "compare_server_default": True}
    return MigrationContext.configure(db, opts={**compare, **options})


def changes(db: Connection, metadata: MetaData, **options: Any) -> list[str]:
    found = compare_metadata(context_of(db, **options), metadata)
    return sorted(
        f"{each[0]} {each[1].fullname}" if isinstance(each[-1], Table) else str(each)
        for each in found
    )


def migrate(db: Connection, metadata: MetaData, **options: Any) -> None:
    """Generate a migration, and run its text with only the imports that Alembic writes."""
    context = context_of(db, **options)
    operations = produce_migrations(context, metadata).upgrade_ops
    assert operations is not None
    prefixes = {"sqlalchemy_module_prefix": "sa.", "alembic_module_prefix": "op."}
    rendering = AutogenContext(context, opts={**prefixes, "user_module_prefix": None})
    statements = [render_op_text(rendering, operation) for operation in operations.ops]
    exec("\n".join([*rendering.imports, *statements]), {"sa": sa, "op": Operations(context)})
    db.commit()


def definition(db: Connection, table: str) -> object:
    """Return a table's definition from the database catalog, without the table's name."""
    if db.dialect.name == "postgresql":
        queries = [
            (
                "SELECT attname, atttypid, atttypmod, attcollation, attnotnull, atthasdef "
                f"FROM pg_attribute WHERE attrelid = '{table}'::regclass ORDER BY attnum"
            ),
            f"SELECT indkey::text, indisprimary FROM pg_index WHERE indrelid = '{table}'::regclass",
        ]
    elif db.dialect.name == "sqlite":
        queries = [
            f"PRAGMA table_info({table})",
            f"SELECT wr, strict FROM pragma_table_list WHERE name = '{table}'",
        ]
    else:
        return db.execute(text(f"SHOW CREATE TABLE {table}")).one()[1].replace(table, "")
    return [db.execute(text(query)).all() for query in queries]


def assert_refuses_stale_tokens(db: Connection, fence: SQLAlchemyFence) -> None:
    fence.check(db, FencingToken("orders/1", 2**62))
    db.commit()
    with pytest.raises(StaleTokenError):
        fence.check(db, FencingToken("orders/1", 2**62 - 1))
    db.rollback()


def test_autogenerate_creates_the_same_table_as_ddl_exactly_once(db: Connection) -> None:
    if db.dialect.name in ("mysql", "mariadb"):
        db.execute(text("SET default_storage_engine = MyISAM"))
    metadata = MetaData(naming_convention=CONVENTION)
    fences = [SQLAlchemyFence(name, metadata=metadata) for name in ("fences", "fences", "earlier")]
    db.execute(text(SQLAlchemyFence("earlier").ddl(db.dialect.name)))
    assert changes(db, metadata) == ["add_table fences"]
    migrate(db, metadata)
    assert changes(db, metadata) == []
    assert definition(db, "fences") == definition(db, "earlier")
    for fence in fences:
        assert_refuses_stale_tokens(db, fence)


@on_postgresql
def test_the_fence_uses_the_schema_of_the_metadata(db: Connection) -> None:
    db.execute(text("CREATE SCHEMA app"))
    metadata = MetaData(schema="app")
    names = ["fences", "app.fences", "public.fences"]
    fences = [SQLAlchemyFence(name, metadata=metadata) for name in names]
    assert [fence.table for fence in fences] == ["app.fences", "app.fences", "public.fences"]
    migrate(db, metadata, include_schemas=True)
    assert changes(db, metadata, include_schemas=True) == []
    for fence in fences:
        assert_refuses_stale_tokens(db, fence)


def test_invalid_metadata_arguments_are_rejected() -> None:
    metadata = MetaData()
    Table("fences", metadata, Column("height", Integer))
    with pytest.raises(ConfigurationError, match="not a fence table"):
        SQLAlchemyFence(metadata=metadata)
    with pytest.raises(TypeError, match=r"metadata=Base\.metadata"):
        SQLAlchemyFence(metadata)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"metadata=Base\.metadata"):
        SQLAlchemyFence(metadata=object)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="Connection, not MetaData"):
        ignore_lock_tables(metadata)  # type: ignore[arg-type]


@on_postgresql
@pytest.mark.parametrize(
    "path", ["public", "public, fencedlock", "fencedlock, public", "fencedlock"]
)
def test_ignore_lock_tables_ignores_only_the_lock_tables(db: Connection, path: str) -> None:
    """A role named fencedlock has the search path "fencedlock, public" by default."""
    metadata = MetaData()
    Table("orders", metadata, Column("id", Integer, primary_key=True))
    if "public" in path:
        metadata.create_all(db)
    PostgreSQLLockFence().create(db)
    db.execute(text(f"ALTER DATABASE {db.engine.url.database} SET search_path = {path}"))
    db.commit()
    with sa.create_engine(db.engine.url, poolclass=sa.NullPool).connect() as later:
        hook = ignore_lock_tables(later)
        assert not later.in_transaction(), "Alembic would not commit"
        assert any("locks" in each for each in changes(later, metadata, include_schemas=True))
        SQLAlchemyFence(metadata=metadata)
        migrate(later, metadata, include_name=hook)
        later.execute(text("CREATE TABLE obsolete ()"))
        for include_schemas in (False, True):
            found = changes(later, metadata, include_name=hook, include_schemas=include_schemas)
            assert found == ["remove_table obsolete"]


@on_postgresql
def test_ignore_lock_tables_respects_the_apps_hook_and_locks_table(db: Connection) -> None:
    PostgreSQLLockFence().create(db)
    role = f"without_privileges_{uuid4().hex}"
    db.execute(text("CREATE TABLE locks (); CREATE TABLE legacy ()"))
    db.execute(text(f"CREATE ROLE {role}; SET ROLE {role}"))
    hook = ignore_lock_tables(db, lambda name, *_: name != "legacy")
    found = changes(db, MetaData(), include_name=hook, include_schemas=True)
    assert found == ["remove_table locks"]


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
def test_ignore_lock_tables_ignores_nothing_on_sqlite(db: Connection) -> None:
    db.execute(text("CREATE TABLE locks (id)"))
    assert changes(db, MetaData(), include_name=ignore_lock_tables(db)) == ["remove_table locks"]
