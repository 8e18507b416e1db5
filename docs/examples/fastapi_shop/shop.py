from typing import Annotated

from common import URL, Order, User, app, fence
from fastapi import Depends, Header, HTTPException
from fencedlock import FencingToken
from fencedlock.contrib.fastapi import fenced
from sqlalchemy import create_engine, select
from sqlalchemy.orm import Session

engine = create_engine(URL)


def get_session():
    with Session(engine, expire_on_commit=False) as session:
        yield session


Database = Annotated[Session, Depends(get_session)]


def log_in(api_key: Annotated[str, Header()], session: Database):
    user = session.scalar(select(User).filter_by(api_key=api_key))
    if user is None:
        raise HTTPException(401)
    session.commit()  # ends the transaction that the query has begun
    return user


Login = Annotated[User, Depends(log_in)]


def order_lock(order_id: int, _user: Login):  # no lock without a login
    return f"orders/{order_id}"


Token = Annotated[FencingToken, fenced(order_lock, timeout=5)]


def charge(amount, idempotency_key):
    """Call your payment provider here."""


@app.post("/orders/{order_id}/pay")
def pay(order_id: int, user: Login, token: Token, session: Database):
    with fence.transaction(session, token):
        order = session.get(Order, order_id)
        if order is None or order.user_id != user.id:
            raise HTTPException(404)
        if order.status not in ("open", "paying"):
            raise HTTPException(400, f"This order is {order.status}.")
        order.status = "paying"

    charge(order.total, idempotency_key=f"order-{order_id}")

    with fence.transaction(session, token):
        order.status = "paid"
    return {"status": "paid"}
