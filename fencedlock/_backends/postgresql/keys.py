"""The form in which names and other text are stored in PostgreSQL.

All text is percent-encoded to printable ASCII without quotes and backslashes. It can therefore be
stored in a database of any encoding, and is safe inside an SQL literal under any server setting.
"""

import hashlib
import re

from fencedlock._core.validation import encoded

MAX_KEY_CHARACTERS = 300
"""Longer names are shortened, because the size of an index entry is limited."""

_UNSAFE = re.compile(r"[^ -~]|[%'\\]")


def escaped(text: str) -> str:
    """Return the stored form of any text. ``urllib.parse.unquote`` restores the text."""
    return encoded(text, _UNSAFE)


def full_name(namespace: str, name: str) -> str:
    """Return the stored form of a name in its namespace. A prefix of a name stays a prefix."""
    return f"{escaped(namespace).replace('/', '%2F')}/{escaped(name)}"


def key_of(namespace: str, name: str) -> str:
    """Return the key of a lock's row. It is the full name, unless that is too long."""
    whole = full_name(namespace, name)
    if len(whole) <= MAX_KEY_CHARACTERS:
        return whole
    # The result is longer than the limit, so it differs from every name that is not shortened.
    return whole[:MAX_KEY_CHARACTERS] + hashlib.sha256(whole.encode()).hexdigest()
