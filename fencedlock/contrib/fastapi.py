"""A dependency of FastAPI that holds a lock for a request."""

import math
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Any

from fastapi import Depends, HTTPException

from fencedlock._api.client import Client
from fencedlock._errors import AcquireTimeoutError, BackendUnavailableError, ConfigurationError
from fencedlock._token import FencingToken
from fencedlock.asyncio import Lock

__all__ = ["fenced"]


def fenced(
    name: str | Callable[..., Any], *, timeout: float = 5, client: Client | None = None
) -> Any:
    """Return a dependency that holds a lock while its endpoint runs, and gives its token.

    ``name`` is the name of the lock, or a dependency that returns it. That gets its parameters
    parsed, so ``/orders/7`` and ``/orders/07`` are one lock. If the lock is not free within
    ``timeout`` seconds, the answer is 423. If its server is away, it is 503.
    """
    if isinstance(name, str) and "{" in name:
        raise ConfigurationError(
            "to name the lock by a parameter, pass a function: def order(id: int): return f'o/{id}'"
        )
    named = Depends((lambda: name) if isinstance(name, str) else name)
    retry_headers = {"Retry-After": str(max(1, math.ceil(timeout)))}

    async def hold(lock_name: str = named) -> AsyncIterator[FencingToken]:
        async with AsyncExitStack() as stack:
            try:
                token = await stack.enter_async_context(
                    Lock(lock_name, client=client).within(timeout)
                )
            except AcquireTimeoutError as error:
                raise HTTPException(423, "another request works on this", retry_headers) from error
            except BackendUnavailableError as error:
                raise HTTPException(503, "the lock server is away", retry_headers) from error
            yield token

    return Depends(hold, scope="function")  # so that a loss is known before the answer is sent
