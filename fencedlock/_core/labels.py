"""The label of a hold, which is stored as the last word of its holder's text.

Earlier builds take that word for a part of the holder, so a label needs no new format.
"""

from functools import lru_cache
from urllib.parse import quote, unquote

MAX_LABEL = 100
"""A label is cut to this many characters, because it must never fail a job."""

_MARK = " #"
"""The other words of a holder are percent-encoded too, so none of them begins like this."""


def stored_label(label: object) -> str:
    """Return the ASCII suffix for the holder's text. It is empty if there is no label."""
    text = "" if label is None else str(label)[:MAX_LABEL]
    return text and _suffix(text)


def extended_label(stored: str, words: str) -> str:
    """Add words to a label in its stored form. They are not cut, and take no room from it."""
    label = split_label(stored)[1]
    return _suffix(f"{label} {words}" if label else words)


@lru_cache(256)  # Most labels are constants, and quoting costs 3 % of a free lock.
def _suffix(text: str) -> str:
    return _MARK + quote(text, safe="/:[]{}=,@", errors="backslashreplace")


def split_label(holder: str) -> tuple[str, str | None]:
    """Return a stored holder without its label, and the label."""
    rest, mark, label = holder.partition(_MARK)
    return rest, unquote(label) if mark else None
