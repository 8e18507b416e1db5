"""A pytest test in a transaction that is rolled back."""

import fencedlock
import pytest
from fencedlock.fencing.sqlalchemy import SQLAlchemyFence
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session

metadata = MetaData()  # in your project, import these two from your models
fence = SQLAlchemyFence(metadata=metadata)


@pytest.fixture
def session():
    fencedlock.configure("memory://")
    engine = create_engine("postgresql+psycopg:///shop")  # a test database
    with engine.connect() as connection, connection.begin() as transaction:
        metadata.create_all(connection)
        with Session(
            connection, join_transaction_mode="create_savepoint"
        ) as session:
            yield session
        transaction.rollback()
    engine.dispose()


def test_a_stale_token_is_rejected(session):
    with fencedlock.Lock("accounts/a") as old_token:
        pass
    with fence.transaction(session, fencedlock.Lock("accounts/a")):
        pass

    with (
        pytest.raises(fencedlock.StaleTokenError),
        fence.transaction(session, old_token),
    ):
        pass
