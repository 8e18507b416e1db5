import fencedlock
import pytest
from alembic import command
from fencedlock.testing import hold_elsewhere, lose
from models import Order
from service import fence
from sqlalchemy import select


@pytest.fixture
def order_id(http):
    return http.post("/orders?total=100").json()["id"]


def test_paying_an_order(http, order_id, connection):
    assert http.post(f"/orders/{order_id}/pay?amount=30").status_code == 200
    assert connection.scalars(select(Order.paid)).all() == [30]


def test_paying_the_same_order_twice(http, order_id):
    assert http.post(f"/orders/{order_id}/pay?amount=30").json() == {"paid": 30}
    assert http.post(f"/orders/{order_id}/pay?amount=50").json() == {"paid": 80}


def test_paying_too_much(http, order_id):
    assert http.post(f"/orders/{order_id}/pay?amount=101").status_code == 422


def test_a_stale_write_is_refused(http, order_id, connection, monkeypatch):
    check = fence.check

    def check_too_late(session, token):
        lose(token.lock)  # as if the worker had frozen for longer than its ttl
        with hold_elsewhere(token.lock) as newer_token:
            check(session, newer_token)
        check(session, token)

    monkeypatch.setattr(fence, "check", check_too_late)
    assert http.post(f"/orders/{order_id}/pay?amount=30").status_code == 409
    assert connection.scalars(select(Order.paid)).all() == [0]


def test_autogenerate_finds_no_change(alembic_config):
    with fencedlock.Lock("anything"):  # the first lock creates its tables
        command.check(alembic_config)
