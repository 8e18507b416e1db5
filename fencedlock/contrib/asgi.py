"""A middleware for the errors of locks in FastAPI, Starlette and other ASGI frameworks."""

import json
from collections.abc import Awaitable, Callable
from typing import Any

from fencedlock._core.web_requests import following_request
from fencedlock.contrib._statuses import Refusal, raise_if_outdated, refusal_for

__all__ = ["LockErrorMiddleware"]

type _Send = Callable[[Any], Awaitable[None]]


class LockErrorMiddleware:
    """Responds with 423, 503 or 409 if a request can't get its lock, or loses it.

    It does so only if no ``transaction()`` of the request has committed or is still running.
    Otherwise the error stays an exception, which gives status 500. See :ref:`http-statuses`.

    The response does not name the lock or its holder, but the log does. Your own exception handlers
    come first, so do not register any for these errors. An error inside an ``ExceptionGroup`` gives
    status 500, and WebSockets pass unchanged.

    Add this middleware after any middleware that calls ``transaction()``, and before
    ``CORSMiddleware``, so that its responses get those headers. Add it to each mounted application
    too.

    Args:
        app: The ASGI application.

    Example:
        >>> from fastapi import FastAPI
        >>> from fencedlock.contrib.asgi import LockErrorMiddleware
        >>> app = FastAPI()
        >>> app.add_middleware(LockErrorMiddleware)
    """

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self._app = app

    async def __call__(self, scope: Any, receive: Any, send: _Send) -> None:
        """Serve one connection. The server calls this method."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        has_responded = False

        async def send_and_watch(message: Any) -> None:
            nonlocal has_responded
            if message["type"] == "http.response.start":
                raise_if_outdated(request, message["status"])
                has_responded = True
                stop_following()  # Background tasks inherit the context, and run after this.
            await send(message)

        with following_request() as (request, stop_following):
            try:
                await self._app(scope, receive, send_and_watch)
            except Exception as error:
                refusal = None if has_responded else refusal_for(request, error)
                if refusal is None:
                    raise
                refusal.log(scope["path"], error)
                await _respond(refusal, send_and_watch)


async def _respond(refusal: Refusal, send: _Send) -> None:
    body = json.dumps({"detail": refusal.detail}).encode()
    fields = {"Content-Type": "application/json", "Content-Length": len(body), **refusal.headers}
    headers = [(name.lower().encode(), str(value).encode()) for name, value in fields.items()]
    await send({"type": "http.response.start", "status": refusal.status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
