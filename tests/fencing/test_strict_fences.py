"""A SQL fence with ``strict=True`` detects reads that precede the check."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from fencedlock import ConfigurationError, FencingToken
from tests.fencing.stores import Store, stores_of

OLD, NEW = FencingToken("a", 5), FencingToken("a", 6)


@pytest.mark.parametrize("store_name", stores_of("mysql", "postgresql"))
def test_a_strict_fence_rejects_a_read_before_the_check(
    store_name: str, open_store: Callable[..., Store]
) -> None:
    store = open_store(store_name)
    store.fence = type(store.fence)(strict=True)
    store.begin()
    for _ in range(2):
        store.check(OLD)
        store.read()
    store.commit()
    store.begin()
    store.run("SELECT * FROM accounts")
    with pytest.raises(ConfigurationError, match="used accounts before the check"):
        store.check(NEW)
    store.rollback()
