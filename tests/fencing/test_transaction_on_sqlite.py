"""The README's ``fence.transaction()``, which needs no other package. See ``test_transaction``."""

import sqlite3
from contextlib import closing

import pytest

import fencedlock
from fencedlock.fencing.sqlite import SQLiteFence
from fencedlock.testing import lose

FENCE = SQLiteFence()


@pytest.fixture
def db(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("CREATE TABLE reports (body TEXT)")
        FENCE.create(connection)
        connection.commit()
        yield connection


def write(db):
    db.execute("INSERT INTO reports VALUES ('stock is low')")


def committed(db):
    db.rollback()
    return db.execute("SELECT count(*) FROM reports").fetchone()[0]


def test_a_block_commits_under_the_lock_and_then_releases_it(db, client, name):
    lock = fencedlock.RLock(name, client=client)
    with FENCE.transaction(db, lock) as token:
        assert token == lock.token
        write(db)
    assert committed(db) == 1
    assert not lock.locked()


def test_an_exception_rolls_back_and_releases_the_lock(db, client, name):
    lock = fencedlock.RLock(name, client=client)
    with pytest.raises(KeyError), FENCE.transaction(db, lock):
        write(db)
        raise KeyError
    assert not db.in_transaction
    assert committed(db) == 0
    assert not lock.locked()


def test_the_token_of_an_earlier_holder_is_rejected(db, client, name):
    lock = fencedlock.RLock(name, client=client)
    with lock as earlier:
        pass
    with FENCE.transaction(db, lock):
        write(db)
    with pytest.raises(fencedlock.StaleTokenError), FENCE.transaction(db, earlier):
        write(db)
    assert committed(db) == 1


def test_a_loss_before_the_commit_rolls_back(db, client, name):
    lock = fencedlock.RLock(name, client=client)
    with pytest.raises(fencedlock.LockLostError), FENCE.transaction(db, lock):
        write(db)
        lose(name)
    assert committed(db) == 0


def test_a_nested_statement_is_refused(db, client, name):
    lock = fencedlock.RLock(name, client=client)
    with FENCE.transaction(db, lock):
        write(db)
        with pytest.raises(fencedlock.ConfigurationError), FENCE.transaction(db, lock):
            write(db)
    assert committed(db) == 1
