"""A filter that keeps Alembic's autogenerate from dropping the tables of PostgreSQL's locks."""

import re
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from sqlalchemy import Connection, text

from fencedlock._backends.postgresql.schema import DDL

__all__ = ["ignore_lock_tables"]

_SCHEMA = "fencedlock"
_TABLES = frozenset(re.findall(r"CREATE TABLE IF NOT EXISTS fencedlock\.(\w+)", DDL))

_IS_OURS = text(
    "SELECT pg_catalog.pg_table_is_visible(c.oid) FROM pg_catalog.pg_class AS c "
    "WHERE c.relname OPERATOR(pg_catalog.=) :name AND c.relnamespace OPERATOR(pg_catalog.=) "
    "CAST(pg_catalog.to_regnamespace('fencedlock') AS pg_catalog.oid)"
)
"""Whether the search path finds a table of this name in the schema of the locks."""

_SECOND_SCHEMA = text("SELECT (pg_catalog.current_schemas(false))[2]")


def ignore_lock_tables(
    connection: Connection, include_name: Callable[..., bool] | None = None
) -> Callable[[str | None, str, Any], bool]:
    """Create an ``include_name`` hook that hides the tables of the locks from Alembic.

    If PostgreSQL is your lock server, the locks are in the schema ``fencedlock``. Autogenerate
    would drop the tables of that schema if you set ``include_schemas=True``, or if the schema is on
    the search path. On other databases, the hook hides nothing.

    For a role that is itself named ``fencedlock``, PostgreSQL makes that schema the default schema.
    Alembic would then find your tables in ``public`` twice, and drop them. To prevent that, this
    function sets ``connection.dialect.default_schema_name`` to the next schema of the search path.

    See :ref:`alembic` for an example.

    Args:
        connection: The connection that you pass to ``context.configure()``.
        include_name: Your own ``include_name`` hook, which decides about all other names. By
            default, all other names are included.

    Returns:
        The function to pass as ``include_name`` to ``context.configure()``.

    Raises:
        TypeError: ``connection`` is not a SQLAlchemy ``Connection``.
    """
    if not isinstance(connection, Connection):
        raise TypeError(
            f"ignore_lock_tables() takes a SQLAlchemy Connection, not {type(connection).__name__}: "
            "use context.configure(connection=connection, "
            "include_name=ignore_lock_tables(connection))"
        )
    is_postgresql = connection.dialect.name == "postgresql"
    if is_postgresql and connection.dialect.default_schema_name == _SCHEMA:
        _restore_default_schema(connection)

    def include(name: str | None, type_: str, parent_names: Any) -> bool:
        if is_postgresql and _belongs_to_locks(connection, name, type_, parent_names):
            return False
        return include_name is None or include_name(name, type_, parent_names)

    return include


def _belongs_to_locks(
    connection: Connection, name: str | None, type_: str, parent_names: Any
) -> bool:
    if type_ == "schema":
        return name == _SCHEMA
    if type_ != "table" or name not in _TABLES or parent_names["schema_name"] is not None:
        return False
    # Alembic reports every table on the search path without a schema, and the application may have
    # its own table of this name.
    return bool(connection.scalar(_IS_OURS, {"name": name}))


def _restore_default_schema(connection: Connection) -> None:
    """Make the default schema what it was before the schema of the locks was created."""
    # Alembic does not commit its migrations if it finds a transaction already open.
    with nullcontext() if connection.in_transaction() else connection.begin():
        connection.dialect.default_schema_name = connection.scalar(_SECOND_SCHEMA) or _SCHEMA
