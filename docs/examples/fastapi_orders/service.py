from typing import Annotated

import fencedlock
from fastapi import Depends, FastAPI, HTTPException
from fencedlock.contrib.asgi import LockErrorMiddleware
from fencedlock.contrib.fastapi import fenced
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from models import DATABASE_URL, Order
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

fencedlock.configure(DATABASE_URL)  # does not connect yet
fence = PostgreSQLLockFence()
engine = create_engine(DATABASE_URL)
app = FastAPI()
app.add_middleware(LockErrorMiddleware)


def get_session():
    with Session(engine, expire_on_commit=False) as session:
        yield session


def order_lock_name(order_id: int):
    return f"orders/{order_id}"


Database = Annotated[Session, Depends(get_session)]
OrderToken = Annotated[fencedlock.FencingToken, fenced(order_lock_name)]


@app.post("/orders", status_code=201)
def create_order(total: int, session: Database):
    order = Order(total=total)
    session.add(order)
    session.commit()
    return {"id": order.id}


@app.post("/orders/{order_id}/pay")
def pay(order_id: int, amount: int, token: OrderToken, session: Database):
    with fence.transaction(session, token):
        order = session.get(Order, order_id)
        if order is None:
            raise HTTPException(404, "There is no such order.")
        if not 0 < amount <= order.total - order.paid:
            raise HTTPException(422, "This amount is not due.")
        order.paid += amount
    return {"paid": order.paid}
