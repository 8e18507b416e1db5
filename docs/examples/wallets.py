import os
from typing import Annotated

import fencedlock
from fastapi import Depends, FastAPI, HTTPException
from fencedlock import FairLock, MultiLock
from fencedlock.contrib.asgi import LockErrorMiddleware
from fencedlock.fencing.sqlalchemy import SQLAlchemyFence
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column


class Base(DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallets"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


fencedlock.configure(os.environ["REDIS_URL"])
fence = SQLAlchemyFence(metadata=Base.metadata)  # adds its table to yours
engine = create_engine(os.environ["DATABASE_URL"])

app = FastAPI()
app.add_middleware(LockErrorMiddleware)


def get_session():
    with Session(engine) as session:
        yield session


Database = Annotated[Session, Depends(get_session)]


@app.post("/transfers")
def transfer(source: int, target: int, amount: int, session: Database):
    # FairLock serves requests in order, and MultiLock can't deadlock.
    locks = MultiLock(FairLock(f"wallets/{each}") for each in {source, target})
    with fence.transaction(session, locks.within(5)):
        payer = session.get(Wallet, source)
        payee = session.get(Wallet, target)
        if payer is None or payee is None:
            raise HTTPException(404, "There is no such wallet.")
        if not 0 < amount <= payer.balance:
            raise HTTPException(422, "This amount is not available.")
        payer.balance -= amount
        payee.balance += amount
        return {"balance": payer.balance}


if __name__ == "__main__":  # creates the tables and two wallets
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all([Wallet(id=1, balance=100), Wallet(id=2, balance=100)])
