"""The types that an application sees. ``tox run -e more-types`` checks this file.

mypy fails on a "type: ignore" that is not needed, so each one asserts that a mistake is reported.
"""

import sqlite3
from typing import assert_type

import psycopg

import fencedlock
import fencedlock.asyncio
from fencedlock.fencing.sql import SQLFence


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


async def a_transaction_gives_what_its_lock_gives(
    fence: SQLFence, db: sqlite3.Connection, async_db: psycopg.AsyncConnection
) -> None:
    lock = fencedlock.RLock("x")
    with fence.transaction(db, lock.within(1)) as token:
        assert_type(token, fencedlock.FencingToken)
    with fence.transaction(db, fencedlock.MultiLock([lock])) as tokens:
        assert_type(tokens, tuple[fencedlock.FencingToken, ...])
    with fence.transaction(db, lock, under=tokens) as of_lock:
        assert_type(of_lock, fencedlock.FencingToken)
    with fence.transaction(db, token) as same:
        assert_type(same, fencedlock.FencingToken)
    async with fence.transaction(async_db, fencedlock.asyncio.RLock("x")) as async_token:
        assert_type(async_token, fencedlock.FencingToken)
    async with fence.transaction(async_db, tokens) as all_same:
        assert_type(all_same, tuple[fencedlock.FencingToken, ...])

    async with fence.transaction(db, lock):  # type: ignore[attr-defined]
        pass
    with fence.transaction(async_db, fencedlock.asyncio.RLock("x")):  # type: ignore[attr-defined]
        pass
    with fence.transaction(async_db, token):  # type: ignore[attr-defined]
        pass
