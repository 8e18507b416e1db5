"""Gives each choice of ``one_of()`` a name that is the same in every process and every list."""

import dataclasses
import hashlib
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum
from numbers import Number
from pathlib import PurePath
from uuid import UUID

from fencedlock.errors import ConfigurationError


def digest_of(choice: object) -> str:
    """Return a name for a choice. It is a digest, because the choice may contain a password."""
    return hashlib.sha256(_text_of(choice).encode()).hexdigest()[:16]


def _text_of(choice: object) -> str:
    """Describe a choice. Its ``repr()`` may contain an address or depend on the hash seed."""
    if isinstance(choice, Enum) and choice == choice.value:
        choice = choice.value
    if isinstance(choice, bytes | None):
        return repr(choice)
    if isinstance(choice, str | Number | Enum | PurePath | UUID):
        return ascii(str(choice))  # 1 is the same database as "1" from an environment variable
    if dataclasses.is_dataclass(choice) and not isinstance(choice, type):
        names = [field.name for field in dataclasses.fields(choice) if field.compare]
        return _text_of({name: getattr(choice, name) for name in names})
    if isinstance(choice, Mapping):
        return _text_of(choice.items())
    if isinstance(choice, AbstractSet):
        return "{" + ",".join(sorted(map(_text_of, choice))) + "}"
    if isinstance(choice, Sequence):
        return "[" + ",".join(map(_text_of, choice)) + "]"
    raise ConfigurationError(
        f"one_of() can't compare a choice of type {type(choice).__name__} with the choices of "
        "other processes: list names or numbers, and create the object in a second fixture"
    )
