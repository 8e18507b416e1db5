"""Users can unit-test code that calls MongoFence.update() with mongomock."""

import pytest

from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from fencedlock.fencing.mongodb import MongoFence

OLD, NEW = FencingToken("orders/7", 5), FencingToken("orders/7", 6)


def test_update_accepts_and_rejects_the_same_tokens_as_on_mongodb() -> None:
    orders = pytest.importorskip("mongomock").MongoClient().shop.orders
    orders.insert_one({"_id": 8, "paid": 0})
    fence = MongoFence(orders)
    for order in (7, 8):
        assert fence.update(OLD, order, {"paid": 10})["paid"] == 10
        assert fence.update(NEW, order)["paid"] == 10
        document = fence.update(NEW, order, {"paid": 20, "note": {"text": "$x"}})
        assert (document["paid"], document["note"]) == (20, {"text": "$x"})
        with pytest.raises(StaleTokenError):
            fence.update(OLD, order, {"paid": 30, "late": True})
        with pytest.raises(ConfigurationError, match="guarded by"):
            fence.update(FencingToken("other", 9), order, {"paid": 40})
        assert orders.find_one(order) == document
