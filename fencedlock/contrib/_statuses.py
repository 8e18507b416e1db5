"""The HTTP statuses for the errors of locks, in every framework.

Each status invites the client to send the request again. It is therefore used only if no
``transaction()`` of the request has committed, or may still commit.
"""

from typing import NamedTuple

from fencedlock._core.web_requests import WebRequest
from fencedlock._platform.log import logger
from fencedlock.errors import (
    AcquireTimeoutError,
    BackendUnavailableError,
    LockLostError,
    StaleTokenError,
)


class Refusal(NamedTuple):
    """The response to an error. It does not name the lock or its holder."""

    status: int
    detail: str
    headers: dict[str, str]

    def log(self, path: str, error: Exception) -> None:
        """Tell the operator what the response leaves out."""
        logger.warning("responding to %r with %d: %s", path, self.status, str(error))


def refusal_for(request: WebRequest, error: Exception, retry_seconds: int = 1) -> Refusal | None:
    """Return the response to an error, or None if it must stay an ordinary exception."""
    retry_after = {"Retry-After": str(retry_seconds)}
    match error:
        case AcquireTimeoutError():
            refusal = Refusal(423, "the resource is locked", retry_after)
        case BackendUnavailableError():
            refusal = Refusal(503, "the lock server is unavailable", retry_after)
        case StaleTokenError() | LockLostError():
            refusal = Refusal(409, "the lock was lost", {})
        case _:
            return None
    if not request.may_have_committed:
        request.refuse(refusal.status)
        return refusal
    note = (
        f"The response is not {refusal.status}, which would invite a retry, because a "
        "transaction() of this request has committed or is still running. If the request is safe "
        "to repeat, catch this error."
    )
    if note not in getattr(error, "__notes__", ()):  # It may pass fenced() and a middleware.
        error.add_note(note)
    return None


def raise_if_outdated(request: WebRequest, status: int) -> None:
    """Raise RuntimeError for a refusal that is about to be sent, if it is no longer true.

    A dependency or an inner middleware can commit while the refusal passes it.
    """
    if status == request.refused_with and request.may_have_committed:
        raise RuntimeError(
            f"a lock's error was going to give status {status}, which invites a retry, but a "
            "transaction() of this request has committed since"
        )
