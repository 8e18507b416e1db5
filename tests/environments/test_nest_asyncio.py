"""Tasks exclude each other or get an error, although nest-asyncio hides them from asyncio."""

from collections.abc import Callable

import pytest

from tests.support.programs import Program
from tests.support.servers import RedisServer

pytest.importorskip("nest_asyncio")


@pytest.mark.parametrize("where", ["script", "notebook"])
def test_a_task_cannot_enter_the_lock_of_another_task(
    program: Callable[..., Program], server: RedisServer, name: str, where: str
) -> None:
    running = program("nesting", server.url, name, where, PYTHONUNBUFFERED="1")
    running.expect("blocking: False")
    running.expect("asyncio: refused")
