"""The table of fences as a model of Django, to read it and not to write to it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper

from fencedlock.fencing._checks import MAX_RESOURCE_BYTES
from fencedlock.fencing._portable import MAX_PORTABLE_CHARACTERS

if TYPE_CHECKING:
    _CharField = models.CharField[str, str]
else:
    _CharField = models.CharField  # which takes no types at run time

__all__ = ["Fence"]


class ExactTextField(_CharField):
    """A text field in which only equal texts are equal.

    MySQL's own text types ignore case, accents and trailing blanks.
    """

    def db_type(self, connection: BaseDatabaseWrapper) -> str | None:
        """Return the type that the database's own fence uses, or else that of a CharField."""
        known = {
            "mysql": f"varbinary({self.max_length})",
            "postgresql": 'pg_catalog.text COLLATE "C"',
            "sqlite": "text",
        }
        # PostgreSQL's type is not just "text", because Django would make a second index for LIKE
        # then. This collation does not need it.
        if connection.vendor in known:
            return known[connection.vendor]
        return models.CharField(max_length=MAX_PORTABLE_CHARACTERS).db_type(connection)

    def get_db_prep_value(
        self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False
    ) -> Any:
        """Return the value for the database, which is bytes on MySQL and MariaDB."""
        value = super().get_db_prep_value(value, connection, prepared)
        return value.encode() if connection.vendor == "mysql" and isinstance(value, str) else value

    def from_db_value(self, value: Any, *_: object) -> Any:
        """Return the value as text."""
        return bytes(value).decode() if isinstance(value, bytes | bytearray | memoryview) else value


class FenceRow(models.Model):
    """The columns that every table of fences has."""

    resource: ExactTextField = ExactTextField(max_length=MAX_RESOURCE_BYTES, primary_key=True)
    token: models.BigIntegerField[int, int] = models.BigIntegerField()
    lock_name: ExactTextField = ExactTextField(max_length=MAX_RESOURCE_BYTES, null=True)

    class Meta:
        """The model has no table of its own."""

        abstract = True

    def __str__(self) -> str:
        return f"{self.resource}: {self.token}"


class Fence(FenceRow):
    """A resource, the highest token that it has seen, and the lock that guards it."""

    class Meta:
        """The model's table is the one that ``DjangoFence()`` uses."""

        app_label = "fencedlock"
        db_table = "fences"
        verbose_name = "fence"
