"""What a ``postgresql://`` URL says."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Target:
    """A database to connect to."""

    where: str
    """The URL without credentials, for messages."""
    parameters: Mapping[str, str] = field(repr=False)
    """The connection parameters of libpq."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings that only PostgreSQL has."""

    target: Target
    listen_target: Target
    """Where notifications are received. It is ``target`` unless the URL has ``listen_url``."""
    is_durable: bool
    """True if grants, renewals and releases wait for the disk."""
