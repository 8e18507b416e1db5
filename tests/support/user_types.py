"""The types that an application sees. ``tox run -e types`` checks this file, and nothing runs it.

mypy fails on a "type: ignore" that is not needed, so each one asserts that a mistake is reported.
"""

from typing import assert_type

import fencedlock
import fencedlock.asyncio


async def the_statements_give_a_token() -> None:
    with fencedlock.RLock("x") as token:
        assert_type(token, fencedlock.FencingToken)
    async with fencedlock.asyncio.RLock("x") as async_token:
        assert_type(async_token, fencedlock.FencingToken)


async def the_wrong_statement_is_reported() -> None:
    async with fencedlock.FairLock("x").within(1):  # type: ignore[attr-defined]
        pass
    with fencedlock.asyncio.Lock("x"):  # type: ignore[attr-defined]
        pass


def an_unknown_setting_is_reported() -> None:
    fencedlock.Lock("x", timeout=5)  # type: ignore[call-arg]
    fencedlock.configure(tll=5)  # type: ignore[call-arg]


def a_decorator_keeps_the_signature() -> None:
    @fencedlock.exclusive("order/{number}")
    def ship(number: int) -> str:
        return str(number)

    assert_type(ship(1), str)
    ship("one")  # type: ignore[arg-type]
