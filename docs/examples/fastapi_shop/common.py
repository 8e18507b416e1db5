import os
from contextlib import asynccontextmanager

import fencedlock
from fastapi import FastAPI
from fencedlock.contrib.asgi import LockErrorMiddleware
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

URL = os.environ.get("DATABASE_URL", "postgresql+psycopg://localhost/shop")

fencedlock.configure(URL)  # creates its own schema at the first lock
fence = PostgreSQLLockFence()


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)
    api_key: Mapped[str]


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    user_id: Mapped[int]
    total: Mapped[int]
    status: Mapped[str] = mapped_column(default="open")


@asynccontextmanager
async def lifespan(_app):
    yield
    # Requests that are still running keep their locks.
    await fencedlock.default_client().aclose()


app = FastAPI(lifespan=lifespan)
app.add_middleware(LockErrorMiddleware)


if __name__ == "__main__":  # creates the tables and some sample data
    with Session(create_engine(URL)) as session, session.begin():
        Base.metadata.create_all(session.connection())
        session.add(User(id=1, api_key="demo"))
        session.add_all(Order(user_id=1, total=30) for _ in range(100))
