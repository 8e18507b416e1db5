"""What the ``prune()`` methods of all fences share.

The time of a row has no index, which would cost every check another write. ``prune()`` therefore
reads the whole table, in pages of its primary key.
"""

from datetime import timedelta
from typing import NamedTuple

from fencedlock._core.validation import checked_seconds

PAGE_ROWS = 500
"""How many rows one batch examines. A check of one of its old rows waits for the whole batch."""

MIN_AGE_SECONDS = 0.001
MAX_AGE_SECONDS = 100 * 366 * 24 * 3600.0

OPEN_TRANSACTION = (
    "prune() commits after each batch, so it can't run in an open transaction: commit first, or "
    "use another connection"
)


class Page(NamedTuple):
    """A range of resources, in the order of the primary key."""

    after: str
    """The last resource of the previous page, or an empty string."""
    last: str
    size: int


def checked_age(older_than: float | timedelta) -> float:
    """Validate the argument ``older_than``, and return it in seconds."""
    return checked_seconds("older_than", older_than, MIN_AGE_SECONDS, MAX_AGE_SECONDS)
