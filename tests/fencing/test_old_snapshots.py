"""A check fails if its transaction can't see an earlier checked transaction of the resource."""

import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import fencedlock
from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from tests.fencing.stores import STORES, Store, stores_of

OpenStore = Callable[..., Store]

LOGIN = "SELECT COUNT(*) FROM history"
OLD_SNAPSHOT = r"read data before the check|could not serialize access"
PLAIN_STORES = {"postgresql": "psycopg", "mysql": "pymysql", "sqlite": "sqlite3"}

# Django's store begins with BEGIN IMMEDIATE on SQLite, so nobody else can write after its query.
each_store = pytest.mark.parametrize("kind", [each for each in STORES if each != "django-sqlite"])
each_mysql_store = pytest.mark.parametrize("kind", stores_of("mysql"))


@pytest.fixture
def ours(kind: str, open_store: OpenStore) -> Store:
    store = open_store(kind)
    if store.database_kind == "sqlite":
        store.run("PRAGMA journal_mode = WAL")
        store.commit()
    return store


@pytest.fixture
def theirs(ours: Store, open_store: OpenStore) -> Store:
    return open_store(PLAIN_STORES[ours.database_kind], ours.database)


def token(value: int, lock: str = "a") -> FencingToken:
    return FencingToken(lock, value)


def begin(store: Store, level: str = "REPEATABLE READ") -> None:
    """Begin a transaction that takes its snapshot at the first query."""
    if store.database_kind == "sqlite":
        store.run("BEGIN")
    else:
        store.begin()
        store.run(f"SET TRANSACTION ISOLATION LEVEL {level}")


def log_in(store: Store, level: str = "REPEATABLE READ") -> None:
    begin(store, level)
    store.run(LOGIN)


def add_one(store: Store, token: FencingToken) -> None:
    """Check, read, write and commit in the open transaction."""
    try:
        store.check(token)
        store.run(f"UPDATE accounts SET balance = {store.read() + 1} WHERE id = 'a'")
    except BaseException:
        store.rollback()
        raise
    store.commit()


def begin_and_add_one(store: Store, token: FencingToken) -> None:
    begin(store)
    add_one(store, token)


def balance(store: Store) -> int:
    begin(store)
    found = store.read()
    store.rollback()
    return found


@each_store
def test_a_query_before_the_previous_commit_fails_the_check(ours: Store, theirs: Store) -> None:
    # The previous holder creates the fence's row, raises its token, and keeps its token.
    for previous, own in [(1, 2), (3, 4), (4, 5)]:
        log_in(ours)
        begin_and_add_one(theirs, token(previous))
        with pytest.raises(Exception, match=OLD_SNAPSHOT):
            add_one(ours, token(own))
        begin_and_add_one(ours, token(own))
    assert balance(theirs) == 6


@each_store
def test_a_query_after_the_previous_commit_is_harmless(ours: Store, theirs: Store) -> None:
    for value in (1, 3):
        log_in(ours)
        ours.check(token(value))
        add_one(ours, token(value))
        begin_and_add_one(theirs, token(value + 1))
    assert balance(theirs) == 4


@pytest.mark.parametrize("kind", ["psycopg", "pymysql"])
def test_pruning_does_not_hide_the_last_commit_of_a_leader(ours: Store, theirs: Store) -> None:
    begin_and_add_one(theirs, token(5))
    theirs.run("UPDATE fences SET raised_at = '2020-01-01'")
    theirs.commit()
    log_in(ours)
    begin_and_add_one(theirs, token(5))
    theirs.prune(older_than=3600)
    with pytest.raises(Exception, match=OLD_SNAPSHOT):
        ours.check(token(6))


# --- MySQL and MariaDB, where the fence itself looks for an old snapshot


@pytest.mark.parametrize("kind", ["pymysql"])
class TestOnMySQL:
    def test_the_error_says_what_to_do(self, ours: Store, theirs: Store) -> None:
        log_in(ours)
        begin_and_add_one(theirs, token(5))
        advice = "READ COMMITTED, or end the transaction right before .* commit before you release"
        with pytest.raises(ConfigurationError, match=advice):
            ours.check(token(6))
        ours.rollback()
        log_in(ours)
        begin_and_add_one(theirs, token(5))  # The refused token was not stored.

    def test_the_error_blames_no_other_holder_for_the_same_token(
        self, ours: Store, theirs: Store
    ) -> None:
        log_in(ours)
        begin_and_add_one(theirs, token(5))
        with pytest.raises(ConfigurationError, match="another checked transaction") as raised:
            ours.check(token(5))
        assert "holder" not in str(raised.value)

    def test_a_check_is_noticed_after_the_clock_was_set_back(
        self, ours: Store, theirs: Store
    ) -> None:
        theirs.run("SET timestamp = 1700000000")  # This also stops the clock of that session.
        begin_and_add_one(theirs, token(5))
        log_in(ours)
        begin_and_add_one(theirs, token(5))
        with pytest.raises(ConfigurationError, match=OLD_SNAPSHOT):
            ours.check(token(6))

    @pytest.mark.parametrize("column_type", ["DATETIME", "DATETIME(3)", "TIMESTAMP NULL"])
    def test_a_table_without_microseconds_is_refused(self, ours: Store, column_type: str) -> None:
        ours.run(f"ALTER TABLE fences MODIFY raised_at {column_type}")
        with pytest.raises(ConfigurationError, match=r"MODIFY raised_at DATETIME\(6\)"):
            ours.check(token(5))

    def test_a_read_before_the_second_lock_fails_its_check(
        self, ours: Store, theirs: Store
    ) -> None:
        ours.check(token(1, "outer"))
        ours.run(LOGIN)
        begin_and_add_one(theirs, token(5))
        with pytest.raises(ConfigurationError, match=OLD_SNAPSHOT):
            ours.check(token(6))

    @pytest.mark.parametrize("level", ["READ UNCOMMITTED", "READ COMMITTED", "SERIALIZABLE"])
    def test_levels_without_a_snapshot_pass(self, ours: Store, theirs: Store, level: str) -> None:
        log_in(ours, level)
        begin_and_add_one(theirs, token(5))
        add_one(ours, token(6))
        assert balance(theirs) == 2

    @pytest.mark.parametrize("other", ["another resource", "rolled back", "stale", "pruned"])
    def test_only_a_committed_check_of_the_resource_counts(
        self, ours: Store, theirs: Store, other: str
    ) -> None:
        begin_and_add_one(theirs, token(5))
        log_in(ours)
        if other == "another resource":
            theirs.check(token(9, "b"))
        elif other == "rolled back":
            theirs.check(token(5))
            theirs.rollback()
        elif other == "stale":
            with pytest.raises(StaleTokenError):
                theirs.check(token(4))
        else:
            theirs.run("DELETE FROM fences")
        theirs.commit()
        add_one(ours, token(6))
        assert balance(theirs) == 2

    def test_a_snapshot_without_a_query_fails_the_check(self, ours: Store, theirs: Store) -> None:
        ours.run("START TRANSACTION WITH CONSISTENT SNAPSHOT")
        begin_and_add_one(theirs, token(5))
        with pytest.raises(ConfigurationError, match=OLD_SNAPSHOT):
            ours.check(token(6))

    def test_the_check_works_after_a_table_without_savepoints(
        self, ours: Store, theirs: Store
    ) -> None:
        if "MariaDB" not in ours.run("SELECT VERSION()")[0][0]:
            pytest.skip("only MariaDB has the storage engine Aria")
        ours.run("CREATE TABLE countries ENGINE=Aria AS SELECT 'NO' AS code")
        ours.run("SELECT * FROM countries")
        add_one(ours, token(4))
        ours.run("SELECT * FROM countries")
        ours.run(LOGIN)
        begin_and_add_one(theirs, token(5))
        with pytest.raises(ConfigurationError, match=OLD_SNAPSHOT):
            ours.check(token(6))

    def test_a_check_that_comes_first_sends_three_statements(self, ours: Store) -> None:
        def sent() -> int:
            return int(ours.run("SHOW SESSION STATUS LIKE 'Questions'")[0][1])

        before = sent()
        ours.check(token(5))
        assert sent() - before - 1 == 3


@each_mysql_store
def test_a_check_that_comes_first_does_not_take_the_snapshot(ours: Store, theirs: Store) -> None:
    begin(ours)
    ours.check(token(1, "outer"))
    begin_and_add_one(theirs, token(5))
    add_one(ours, token(6))
    assert balance(theirs) == 2


@each_mysql_store
@pytest.mark.parametrize("opening", ["START TRANSACTION", "SAVEPOINT own"])
def test_a_check_in_an_empty_transaction_does_not_take_the_snapshot(
    ours: Store, theirs: Store, opening: str
) -> None:
    for value in (1, 2):  # The first check creates the fence's row.
        begin(ours)
        ours.run(opening)
        ours.check(token(value, "outer"))
        begin_and_add_one(theirs, token(value))
        assert ours.read() == value  # as under an inner lock whose token is not checked
        ours.commit()


# --- under contention

WRITERS = 4
ROUNDS = 150


@pytest.mark.parametrize("has_login", [True, False], ids=["login", "no login"])
@each_store
def test_each_contended_transaction_commits_correctly_or_raises(
    ours: Store, kind: str, has_login: bool, name: str
) -> None:
    """Pass ``-rP`` to see how many were refused."""

    def transact(store: Store, lock: fencedlock.FairLock) -> str:
        if has_login:
            log_in(store)
        with lock as current:
            if not has_login:
                begin(store)
            try:
                add_one(store, FencingToken("a", int(current)))
            except Exception as error:
                if not re.search(OLD_SNAPSHOT, str(error)):
                    raise
                return "refused"
        return "committed"

    def write(client: fencedlock.Client) -> Counter[str]:
        lock = fencedlock.FairLock(name, client=client)
        with closing(STORES[kind](ours.database)) as store:
            return Counter(transact(store, lock) for _ in range(ROUNDS))

    with fencedlock.connect("memory://") as client, ThreadPoolExecutor(WRITERS) as threads:
        outcomes = sum(threads.map(write, [client] * WRITERS), Counter())
    print(dict(outcomes))
    assert balance(ours) == outcomes["committed"] > 0
    assert has_login or outcomes["committed"] == WRITERS * ROUNDS
