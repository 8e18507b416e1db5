"""The SQLAlchemy models of a bank, and its database."""

from contextlib import contextmanager

from sqlalchemy import ForeignKey, create_engine, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from fencedlock.fencing.sqlalchemy import SQLAlchemyFence


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]
    entries: Mapped[list[Entry]] = relationship(back_populates="account")


class Entry(Base):
    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    amount: Mapped[int]
    account_id: Mapped[int] = mapped_column(ForeignKey("accounts.id"))
    account: Mapped[Account] = relationship(back_populates="entries")


FENCE = SQLAlchemyFence(metadata=Base.metadata)


@contextmanager
def bank():
    """Yield the engine of a database in which the accounts 1 and 2 have 100 each."""
    engine = create_engine("sqlite:///bank.db", connect_args={"timeout": 60})
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all([Account(balance=100), Account(balance=100)])
    try:
        yield engine
    finally:
        engine.dispose()


def balances(engine):
    with engine.connect() as connection:
        return connection.scalars(select(Account.balance).order_by(Account.id)).all()
