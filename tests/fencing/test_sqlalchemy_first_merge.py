"""A ``merge()`` that begins a session's transaction refuses an old object that has no relatives.

Only the private ``InstanceState._copy_callables`` shows that object to the fence. A loaded
relationship would hide the loss of that name, because its objects are refused in another place.
"""

import pytest
from sqlalchemy.orm import Session

from fencedlock import ConfigurationError
from tests.support.sqlalchemy_shop import Account, Shop, shop  # noqa: F401

# ruff: noqa: F811 - the fixture is imported


@pytest.mark.parametrize("load", [True, False])
def test_the_first_merge_refuses_an_old_object_without_loaded_relationships(
    load: bool, shop: Shop
) -> None:
    account = shop.old_account()
    with shop.engine.begin() as connection, Session(connection) as session:
        shop.fence.check(connection, shop.token)
        with pytest.raises(ConfigurationError, match=r"merge\(\) could undo"):
            session.merge(account, load=load)
        session.commit()
    assert shop.stored(Account.balance) == [10]
