"""The SQLite database in which ``FileFence`` keeps the tokens of one file."""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fencedlock._token import FencingToken
from fencedlock.errors import ConfigurationError
from fencedlock.fencing._checks import other_lock
from fencedlock.fencing.sqlite import SQLiteFence

_FENCE = SQLiteFence()


class FileTokens:
    """A connection to the database. Its transaction keeps all other writers of the file out."""

    def __init__(self, name: Path, target: Path, timeout_seconds: float) -> None:
        self._name = name
        self._target = target
        with self._as_os_errors():
            self._db = sqlite3.connect(name, timeout=timeout_seconds, isolation_level=None)

    @contextmanager
    def storing(self, token: FencingToken) -> Iterator[None]:
        """Check the token in a transaction, and commit at the end of the block."""
        with self._as_os_errors():
            self._db.execute("PRAGMA synchronous = EXTRA")  # A power failure must not undo this.
            with self._transaction():
                _FENCE.create(self._db)
                self._require_same_lock(token)
                _FENCE.check(self._db, token)
                yield
                self._db.commit()

    @contextmanager
    def confirming(self, token: FencingToken) -> Iterator[None]:
        """Check a token that was stored, in a transaction that has nothing to commit."""
        with self._transaction():
            with self._as_os_errors():
                _FENCE.check(self._db, token)
            yield

    @contextmanager
    def without_waiting(self) -> Iterator[None]:
        """Begin a transaction without a check. Raises TimeoutError if another one is open."""
        with self._as_os_errors():
            self._db.execute("PRAGMA busy_timeout = 0")
        with self._transaction():
            yield

    def close(self) -> None:
        self._db.close()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        try:
            with self._as_os_errors():
                self._db.execute("BEGIN IMMEDIATE")
            yield
        finally:
            self._db.rollback()

    def _require_same_lock(self, token: FencingToken) -> None:
        """Raise unless the database is new or knows the token's lock. Each lock has its own row."""
        locks = [lock for (lock,) in self._db.execute("SELECT lock_name FROM fences")]
        if locks and token.lock not in locks:
            remedy = f"delete {str(self._name)!r}"
            raise other_lock(token, str(self._target), locks[0], remedy)

    @contextmanager
    def _as_os_errors(self) -> Iterator[None]:
        """Translate the errors of SQLite, which do not name their file."""
        try:
            yield
        except (sqlite3.Error, ConfigurationError) as error:
            origin = error.__cause__ or error
            code = getattr(origin, "sqlite_errorname", "")
            name = str(self._name)
            if code.startswith("SQLITE_BUSY"):
                raise TimeoutError(
                    f"another writer has kept {name!r} locked for too long: try again, or end that "
                    "process if it is frozen"
                ) from origin
            if code.startswith("SQLITE_READONLY"):
                raise PermissionError(
                    f"{name!r} can't be written: let this user write that file and its folder"
                ) from origin
            if isinstance(error, sqlite3.Error):
                raise OSError(f"the fence can't use {name!r}: {error}") from error
            raise
