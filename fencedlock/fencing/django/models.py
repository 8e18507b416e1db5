"""A Django model of the fence table. Use it to read the table; only fences should write to it."""

from __future__ import annotations  # or inspect would evaluate types that only checkers have

from datetime import datetime
from typing import TYPE_CHECKING, Any

from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper

from fencedlock.fencing._checks import MAX_PORTABLE_CHARACTERS, MAX_RESOURCE_BYTES

if TYPE_CHECKING:
    _CharField = models.CharField[str, str]
else:
    _CharField = models.CharField  # The class is not generic at run time.

__all__ = ["Fence"]


class ExactTextField(_CharField):
    """A text field whose values are compared exactly.

    MySQL's text types ignore case, accents and trailing spaces.
    """

    def db_type(self, connection: BaseDatabaseWrapper) -> str | None:
        """Return the column type of the dedicated fence, or else the type of a CharField."""
        known = {
            "mysql": f"varbinary({self.max_length})",
            "postgresql": 'pg_catalog.text COLLATE pg_catalog."C"',
            "sqlite": "text",
        }
        # The type for PostgreSQL is not simply "text", because Django would then create a second
        # index for LIKE, which this collation does not need.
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
    """The columns of every fence table."""

    resource: ExactTextField = ExactTextField(max_length=MAX_RESOURCE_BYTES, primary_key=True)
    token_number: models.BigIntegerField[int, int] = models.BigIntegerField(db_column="token")
    lock_name: ExactTextField = ExactTextField(max_length=MAX_RESOURCE_BYTES, null=True)
    raised_at: models.DateTimeField[datetime | None, datetime | None] = models.DateTimeField(
        null=True
    )

    class Meta:
        """The model has no table of its own."""

        abstract = True

    def __str__(self) -> str:
        return f"{self.resource}: {self.token_number}"


class Fence(FenceRow):
    """A resource, the highest token that it has seen, and the lock that guards it."""

    class Meta:
        """The model uses the default table of ``DjangoFence``."""

        app_label = "fencedlock"
        db_table = "fences"
        verbose_name = "fence"
