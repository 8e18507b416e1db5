"""The fence table as a SQLAlchemy ``Table``.

On PostgreSQL, MySQL and SQLite it is the table that ``ddl()`` of the dedicated fence creates, and
``tests/fencing/test_alembic.py`` compares the two. It uses only SQLAlchemy's own types, because
Alembic would not write an import for any other type into a migration.
"""

from typing import Any

from sqlalchemy import (
    VARBINARY,
    BigInteger,
    Column,
    DateTime,
    Integer,
    MetaData,
    String,
    Table,
    Text,
)
from sqlalchemy.dialects import mysql
from sqlalchemy.types import TypeEngine

from fencedlock.errors import ConfigurationError
from fencedlock.fencing._checks import MAX_PORTABLE_CHARACTERS, MAX_RESOURCE_BYTES, parts_of


def fence_table(name: str, metadata: MetaData) -> Table:
    """Return the fence table of this name in the metadata, and add the table if it is missing.

    A name without a schema gets the schema of the metadata, as the name of any other table does.

    Raises:
        ConfigurationError: The name is not valid, or belongs to a table of another kind.
    """
    if metadata.schema and len(parts_of(name)) == 1:
        name = f"{metadata.schema}.{name}"
    *schema, table_name = parts_of(name)
    columns: list[Column[Any]] = [
        Column("resource", _name_type(postgresql_collation="C"), primary_key=True),
        # A STRICT table of SQLite has no BIGINT, and its INTEGER has 64 bits.
        Column("token", BigInteger().with_variant(Integer(), "sqlite"), nullable=False),
        Column("lock_name", _name_type(postgresql_collation=None)),
        Column("raised_at", _time_type()),
    ]
    existing = metadata.tables.get(name)
    if existing is None:
        return Table(table_name, metadata, *columns, schema=".".join(schema) or None, **_options())
    if not {each.name for each in columns} <= {each.name for each in existing.columns}:
        raise ConfigurationError(
            f"the metadata already has a table {name!r}, which is not a fence table: give the "
            "fence another table, as in SQLAlchemyFence('lock_fences', metadata=...)"
        )
    return existing


def _name_type(postgresql_collation: str | None) -> TypeEngine[str]:
    return (
        String(MAX_PORTABLE_CHARACTERS)
        .with_variant(Text(collation=postgresql_collation), "postgresql")
        .with_variant(VARBINARY(MAX_RESOURCE_BYTES), "mysql", "mariadb")
        .with_variant(Text(), "sqlite")
    )


def _time_type() -> TypeEngine[Any]:
    return (
        DateTime(timezone=True)
        .with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
        .with_variant(Text(), "sqlite")
    )


def _options() -> dict[str, Any]:
    return {
        "mysql_engine": "InnoDB",
        "mysql_row_format": "DYNAMIC",
        "mariadb_engine": "InnoDB",
        "mariadb_row_format": "DYNAMIC",
        "sqlite_strict": True,
    }
