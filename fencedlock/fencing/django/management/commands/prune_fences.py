"""The management command ``prune_fences``, which calls ``DjangoFence.prune()``."""

from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DEFAULT_DB_ALIAS, connections

from fencedlock.errors import ConfigurationError
from fencedlock.fencing.django import DjangoFence

__all__: list[str] = []

_SECONDS_PER_DAY = 24 * 3600


class Command(BaseCommand):
    """Deletes the old rows of a fence table."""

    help = "Deletes the rows of the fence table that have not been checked for a number of days."

    def add_arguments(self, parser: CommandParser) -> None:
        """Define the options."""
        parser.add_argument(
            "--older-than-days",
            type=float,
            required=True,
            metavar="DAYS",
            help="How long a token must still be rejected after it was superseded.",
        )
        parser.add_argument(
            "--database",
            default=DEFAULT_DB_ALIAS,
            choices=list(connections),
            help='The alias of the database. Defaults to "default".',
        )
        parser.add_argument(
            "--table", default="fences", help='The name of the fence table. Defaults to "fences".'
        )

    def handle(self, *_: Any, **options: Any) -> None:
        """Prune the table, and report the number of deleted rows."""
        days = options["older_than_days"]
        if not days > 0:
            raise CommandError(f"--older-than-days must be greater than 0, not {days:g}")
        try:
            fence = DjangoFence(options["table"])
            deleted = fence.prune(options["database"], older_than=days * _SECONDS_PER_DAY)
        except ConfigurationError as error:
            raise CommandError(str(error)) from error
        if options["verbosity"] > 0:
            self.stdout.write(f"Rows deleted from {fence.table}: {deleted}")
