"""A limit across all hosts on the concurrent agent runs or model requests of pydantic-ai."""

from __future__ import annotations

from typing import Unpack

from pydantic_ai.concurrency import AbstractConcurrencyLimiter

from fencedlock._api.client import Client
from fencedlock._api.spec import LockOptions
from fencedlock.asyncio import BoundedSemaphore

__all__ = ["Limiter"]


class Limiter(AbstractConcurrencyLimiter):
    """A concurrency limiter for pydantic-ai: ``Agent(..., max_concurrency=Limiter("llm", 5))``.

    The arguments are those of :class:`fencedlock.Semaphore`.
    """

    def __init__(
        self, name: str, value: int, *, client: Client | None = None, **options: Unpack[LockOptions]
    ) -> None:
        self.semaphore: BoundedSemaphore = BoundedSemaphore(name, value, client=client, **options)

    async def acquire(self, source: str) -> None:  # noqa: ARG002
        """Wait for a permit. ``source`` names the agent or the model, and is ignored."""
        await self.semaphore.acquire()

    def release(self) -> None:
        """Return a permit."""
        self.semaphore.release()
