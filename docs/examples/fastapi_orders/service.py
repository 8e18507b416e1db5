from typing import Annotated

import fencedlock
from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import JSONResponse
from fencedlock.contrib.fastapi import fenced
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from models import DATABASE_URL, Order
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

fencedlock.configure(DATABASE_URL)  # does not connect yet
fence = PostgreSQLLockFence()
engine = create_engine(DATABASE_URL)
app = FastAPI()


def get_session():
    with Session(engine, expire_on_commit=False) as session:
        yield session


def order_lock_name(order_id: int):
    return f"orders/{order_id}"


Database = Annotated[Session, Depends(get_session)]
# Every write is checked, so a loss after the commit is not an error.
OrderToken = Annotated[
    fencedlock.FencingToken,
    fenced(order_lock_name, raise_on_release_error=False),
]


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


@app.exception_handler(fencedlock.StaleTokenError)
@app.exception_handler(fencedlock.LockLostError)
def conflict(_request, _error):
    detail = "The order may have changed. Your payment was not saved."
    return JSONResponse({"detail": detail}, 409)
