"""The SQL that creates the tables and functions of the locks."""

from __future__ import annotations

from importlib import resources

GRANTS = (
    "GRANT USAGE ON SCHEMA fencedlock TO {role}; "
    "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA fencedlock TO {role}"
)
"""The privileges that a role needs if it does not own the schema."""

DDL: str = (resources.files(__package__) / "schema.sql").read_text("ascii")
"""The statements of ``schema.sql``. Run them in one transaction, as often as you like."""
