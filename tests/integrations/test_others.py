"""The locks for frameworks. Those in place of other libraries are in tests/compat."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import fencedlock


def test_a_busy_task_of_celery_is_retried(client: fencedlock.Client, name: str) -> None:
    app, holder = pytest.importorskip("celery").Celery(set_as_current=False), client.Lock(name)

    @app.task(bind=True, on_retry=lambda *_: holder.release())
    @fencedlock.exclusive(name, busy="retry", client=client)
    def task(self: Any) -> Any:
        return self.request.retries

    holder.acquire()
    assert task.apply().get() == 1


@pytest.mark.slow
def test_agents_of_pydantic_ai_share_a_limit(client: fencedlock.Client, name: str) -> None:
    from pydantic_ai import Agent

    from fencedlock.contrib.pydantic_ai import Limiter

    two, held = asyncio.Barrier(2), []

    async def tool() -> None:
        await two.wait()
        held.append(len(client.inspect(name).holders))
        await two.wait()

    async def main() -> None:
        agents = [
            Agent("test", tools=[tool], max_concurrency=Limiter(name, 2, client=client))
            for _ in range(6)
        ]
        await asyncio.gather(*(each.run("go") for each in agents))

    asyncio.run(main())
    assert held == [2] * 6
