"""Programs that use SQLAlchemy, sqlite3 and pandas."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pandas as pd
from sqlalchemy import select, update
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from fencedlock.fencing.sqlite import SQLiteFence
from tests.ordinary.bank import FENCE, Account, Entry, balances, bank
from tests.ordinary.twice import gives


@gives([96, 104], using=bank)
def test_transfers_in_both_directions_use_a_scoped_session(locks, engine):
    session = scoped_session(sessionmaker(engine))

    def transfer(source, target):
        accounts = [locks.RLock(f"accounts/{each}") for each in sorted([source, target])]
        with locks.MultiLock(accounts) as tokens, closing(session):
            for token in tokens:
                locks.fence(FENCE).check(session, token)
            session.get(Account, source).balance -= 1
            session.get(Account, target).balance += 1
            session.commit()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(transfer, [1, 2, 1] * 4, [2, 1, 2] * 4))
    return balances(engine)


@gives(([70, 100], [-30]), using=bank)
def test_an_account_from_before_the_lock_is_changed_after_each_check(locks, engine):
    with Session(engine, expire_on_commit=False) as session:
        account = session.get(Account, 1)
        session.commit()
        with locks.RLock(f"accounts/{account.id}") as token:
            locks.fence(FENCE).check(session, token)
            account.entries.append(Entry(amount=-30))
            session.commit()
            locks.fence(FENCE).check(session, token)
            account.balance += sum(entry.amount for entry in account.entries)
            session.commit()
        return balances(engine), [entry.amount for entry in account.entries]


@gives([5, 100, 7], using=bank)
def test_an_import_merges_new_objects(locks, engine):
    with locks.RLock("accounts") as token, Session(engine) as session, session.begin():
        locks.fence(FENCE).check(session, token)
        for row in {"id": 1, "balance": 5}, {"id": 3, "balance": 7}:
            session.merge(Account(**row))
    return balances(engine)


@gives([101, 101, 1], using=bank)
def test_an_import_skips_duplicates_with_savepoints(locks, engine):
    with locks.RLock("accounts") as token, Session(engine) as session, session.begin():
        locks.fence(FENCE).check(session, token)
        for number in 2, 3:
            with suppress(IntegrityError), session.begin_nested():
                session.add(Account(id=number, balance=0))
        session.execute(update(Account).values(balance=Account.balance + 1))
    return balances(engine)


@gives([105, 100], using=bank)
async def test_concurrent_tasks_deposit_through_async_sessions(locks, engine):
    async_engine = create_async_engine("sqlite+aiosqlite:///bank.db")

    @locks.exclusive("accounts/{number}")
    async def deposit(number):
        async with AsyncSession(async_engine) as session, session.begin():
            await locks.fence(FENCE).check(session, locks.assert_held(f"accounts/{number}"))
            (await session.get_one(Account, number)).balance += 1

    async with asyncio.TaskGroup() as group:
        for _ in range(5):
            group.create_task(deposit(1))
    await async_engine.dispose()
    return balances(engine)


@gives([(1, 100), (2, 100)], using=bank)
def test_a_decorated_function_returns_the_result_of_a_query(locks, engine):
    @locks.limited("reports", 2)
    def report(session):
        return session.execute(select(Account.id, Account.balance))

    with Session(engine) as session:
        return report(session).all()


@gives([2, 2], using=bank)
def test_pandas_reads_and_writes_in_a_checked_transaction(locks, engine):
    @locks.exclusive("interest")
    def add_interest():
        with engine.begin() as connection:
            locks.fence(FENCE).check(connection, locks.assert_held("interest"))
            accounts = pd.read_sql(select(Account), connection)
            entries = pd.DataFrame({"account_id": accounts.id, "amount": accounts.balance // 50})
            entries.to_sql("entries", connection, if_exists="append", index=False)
            return pd.read_sql(select(Entry), connection)

    return add_interest().amount.tolist()


@gives([(1,), (2,), (3,)])
def test_a_decorated_function_commits_with_sqlite3_and_returns_a_cursor(locks):
    fence = locks.fence(SQLiteFence())

    @locks.exclusive("invoices")
    def add_invoice(db):
        with db:
            db.execute("BEGIN IMMEDIATE")
            fence.check(db, locks.assert_held("invoices"))
            db.execute("INSERT INTO invoices SELECT count(*) + 1 FROM invoices")
        return db.execute("SELECT number FROM invoices")

    with closing(sqlite3.connect("shop.db", isolation_level=None)) as db:
        fence.create(db)
        db.execute("CREATE TABLE invoices (number)")
        return [add_invoice(db).fetchall()[-1] for _ in range(3)]
