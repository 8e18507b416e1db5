"""Moves the release of ``fenced()`` behind a response that is a stream.

FastAPI has two exit stacks for a request. That of the endpoint ends before the response is sent,
and that of the request afterwards. For a stream, the locks move from the first to the second, where
three things happen in this order: the stream is closed, the locks are released, and the response's
background tasks run.
"""

import inspect
import sys
from collections.abc import MutableMapping
from contextlib import AsyncExitStack
from types import FrameType
from typing import Any

import anyio
import anyio.to_thread

from fencedlock._decorators.lazy import content_of, has_lazy_body


class StreamEnd:
    """What happens after the stream of one request. All its ``fenced()`` share this object."""

    def __init__(self, of_request: AsyncExitStack) -> None:
        self._of_request = of_request
        self._reserved = AsyncExitStack()
        """A place in the request's stack that ends after everything that the endpoint adds."""
        of_request.push_async_exit(self._reserved)
        self._releases: AsyncExitStack | None = None

    @classmethod
    def of(cls, scope: MutableMapping[str, Any]) -> StreamEnd:
        """Return the object of a request. The first call must come before the endpoint runs."""
        of_request = scope["fastapi_inner_astack"]
        # A middleware may repeat a request with the same scope, which then has a new stack.
        ends: dict[AsyncExitStack, StreamEnd] = scope.setdefault("fencedlock.stream_ends", {})
        if of_request not in ends:
            ends[of_request] = cls(of_request)
        return ends[of_request]

    def take_over(self, hold: AsyncExitStack, *, has_failed: bool) -> bool:
        """If the response is a stream, move a lock's exit behind it and return True.

        Call this while FastAPI ends the endpoint's stack, even with an error, because FastAPI may
        already be running the stream. Without an error, an unknown response counts as a stream.
        """
        if self._releases is None:
            response = _response_about_to_be_sent()
            is_stream = not has_failed if response is None else has_lazy_body(response)
            if not is_stream:
                return False
            self._releases = self._arrange(response)
        self._releases.push_async_exit(hold.pop_all())
        return True

    def _arrange(self, response: Any) -> AsyncExitStack:
        """Add the three steps to the request's stack, and return the place of the releases."""
        body = getattr(response, "body_iterator", None)
        # Closing a generator ends its work, so the request's dependencies can stay open for all
        # steps. Another body may be fed by a task in FastAPI's stack, as server-sent events are.
        stack = self._of_request if inspect.isasyncgen(body) else self._reserved
        releases = AsyncExitStack()
        _postpone_background(response, stack)
        stack.push_async_exit(releases)
        stack.push_async_callback(_close, body, content_of(body))
        return releases


def _response_about_to_be_sent() -> Any:
    """Return the response for which FastAPI is ending the endpoint's stack, or None if unknown.

    This is the adapter for the variable ``response`` of FastAPI, which shows it to no dependency.
    """
    frame: FrameType | None = sys._getframe()  # noqa: SLF001 - documented in spite of its underscore
    while frame is not None and frame.f_globals.get("__name__") != "fastapi.routing":
        frame = frame.f_back
    return None if frame is None else frame.f_locals.get("response")


def _postpone_background(response: Any, stack: AsyncExitStack) -> None:
    """Run the background tasks when the stack ends, because the response would run them earlier."""
    background = getattr(response, "background", None)
    if background is None:
        return

    async def run_unless_failed(kind: object, *_error: object) -> None:
        if kind is None:
            await background()

    response.background = None
    stack.push_async_exit(run_unless_failed)


async def _close(body: Any, content: Any) -> None:
    """Run the stream's cleanup under the lock. After a hang-up, Starlette only drops the stream.

    ``content`` is the blocking iterable that ``body`` reads in a thread, or else ``body`` itself.
    """
    with anyio.CancelScope(shield=True):
        if content is not body and hasattr(content, "close"):
            # All the shared threads may be waiting for the lock.
            await anyio.to_thread.run_sync(content.close, limiter=anyio.CapacityLimiter(1))
        if hasattr(body, "aclose"):
            await body.aclose()
