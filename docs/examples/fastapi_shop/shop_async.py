from typing import Annotated

from common import URL, Order, User, app, fence
from fastapi import Depends, Header, HTTPException
from fencedlock import FencingToken
from fencedlock.contrib.fastapi import fenced
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

engine = create_async_engine(URL)


async def get_session():
    async with AsyncSession(engine, expire_on_commit=False) as session:
        yield session


Database = Annotated[AsyncSession, Depends(get_session)]


async def log_in(api_key: Annotated[str, Header()], session: Database):
    user = await session.scalar(select(User).filter_by(api_key=api_key))
    if user is None:
        raise HTTPException(401)
    await session.commit()  # ends the transaction that the query has begun
    return user


Login = Annotated[User, Depends(log_in)]


async def order_lock(order_id: int, _user: Login):
    return f"orders/{order_id}"


Token = Annotated[FencingToken, fenced(order_lock, timeout=5)]


async def charge(amount, idempotency_key):
    """Call your payment provider here."""


@app.post("/orders/{order_id}/pay")
async def pay(order_id: int, user: Login, token: Token, session: Database):
    async with fence.transaction(session, token):
        order = await session.get(Order, order_id)
        if order is None or order.user_id != user.id:
            raise HTTPException(404)
        if order.status not in ("open", "paying"):
            raise HTTPException(400, f"This order is {order.status}.")
        order.status = "paying"

    await charge(order.total, idempotency_key=f"order-{order_id}")

    async with fence.transaction(session, token):
        await session.refresh(order)  # each check expires the loaded objects
        order.status = "paid"
    return {"status": "paid"}
