"""The error for data on the lock server that is in a newer format. See decision 39."""

from __future__ import annotations

from fencedlock.errors import BackendMisconfiguredError


class NewerFormatError(BackendMisconfiguredError):
    """The server has refused a request and changed nothing. No retry can succeed."""


def newer_format(where: str, found: str) -> NewerFormatError:
    """Return the error for the format number that was found on the server at ``where``."""
    return NewerFormatError(
        f"the lock server at {where} stores this lock in format {found:.20}, but this version of "
        "fencedlock supports only format 1: upgrade fencedlock"
    )
