"""SQLAlchemy models behind a fence, for the tests of objects that were loaded too early."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Column, ForeignKey, Table, create_engine, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

import fencedlock
from fencedlock import FencingToken
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from fencedlock.fencing.sqlalchemy import SQLAlchemyFence
from tests.fencing.stores import Database, sqlalchemy_url


class Base(DeclarativeBase):
    pass


TAGGED = Table(
    "tagged",
    Base.metadata,
    Column("account_id", ForeignKey("accounts.id")),
    Column("tag_id", ForeignKey("tags.id")),
)


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]
    credit: Mapped[int] = mapped_column(default=0, deferred=True)
    invoices: Mapped[list[Invoice]] = relationship(back_populates="account", cascade="all")
    tags: Mapped[list[Tag]] = relationship(secondary=TAGGED)
    notes: Mapped[list[Note]] = relationship(back_populates="account")


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    amount: Mapped[int] = mapped_column(default=0)
    account_id: Mapped[int | None] = mapped_column(ForeignKey("accounts.id"))
    account: Mapped[Account | None] = relationship(back_populates="invoices")


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)
    account_id: Mapped[int | None] = mapped_column(ForeignKey("accounts.id"))
    account: Mapped[Account | None] = relationship(viewonly=True)


class Tag(Base):
    __tablename__ = "tags"
    id: Mapped[int] = mapped_column(primary_key=True)


class Shop:
    """One account with one invoice. Their balance and their amount begin at 0."""

    def __init__(self, url: Any, fence: Any, token: FencingToken) -> None:
        self.engine = create_engine(url)
        self.fence = fence
        self.token = token
        Base.metadata.create_all(self.engine)
        with Session(self.engine) as session, session.begin():
            SQLAlchemyFence().create(session)
            session.add(Account(id=1, balance=0, invoices=[Invoice(id=1)]))

    def change_behind_our_back(self) -> None:
        """Set the balance, the credit and the amount to 10, and add a second invoice."""
        with Session(self.engine) as session, session.begin():
            session.execute(update(Account).values(balance=10, credit=10))
            session.execute(update(Invoice).values(amount=10))
            session.add(Invoice(id=2, account_id=1))

    def old_account(self, *relationships: str) -> Account:
        """Return the account from a session that has ended, with these relationships loaded."""
        with Session(self.engine) as session:
            account = session.get_one(Account, 1)
            for name in relationships:
                getattr(account, name)
        self.change_behind_our_back()
        return account

    @contextmanager
    def checked(self) -> Iterator[Session]:
        with Session(self.engine) as session, session.begin():
            self.fence.check(session, self.token)
            yield session

    def stored(self, column: Any) -> list[int]:
        with Session(self.engine) as session:
            return list(session.scalars(select(column).order_by(column.class_.id)))


@pytest.fixture(params=["SQLAlchemyFence", "PostgreSQLLockFence"])
def shop(
    request: pytest.FixtureRequest, new_database: Callable[[str], Database], name: str
) -> Iterator[Shop]:
    url = sqlalchemy_url("postgresql", new_database("postgresql"), "psycopg")
    with fencedlock.connect("memory://") as client, fencedlock.Lock(name, client=client) as token:
        is_generic = request.param == "SQLAlchemyFence"
        shop = Shop(url, SQLAlchemyFence() if is_generic else PostgreSQLLockFence(client), token)
        yield shop
        shop.engine.dispose()
