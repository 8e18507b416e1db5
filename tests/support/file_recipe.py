"""The code that users copied before there was a ``FileFence``, which must work beside it."""

import os
import sqlite3
import uuid
from contextlib import closing, contextmanager
from pathlib import Path

from fencedlock.fencing.sqlite import SQLiteFence


@contextmanager
def checked(path, token):
    db = sqlite3.connect(f"{path}.fence", timeout=30, isolation_level=None)
    with closing(db), db:  # commits, or rolls back after an exception
        db.execute("BEGIN IMMEDIATE")
        fence = SQLiteFence()
        fence.create(db)
        fence.check(db, token)
        yield


def update_file(path, token, change):
    with checked(path, token):  # rejects all earlier holders from now on
        old_text = path.read_text() if path.exists() else ""
    draft = Path(f"{path}.{uuid.uuid4().hex}.tmp")
    try:
        with draft.open("w") as file:
            file.write(change(old_text))
            file.flush()
            os.fsync(file.fileno())
        with checked(path, token):  # keeps later holders out until the rename is done
            draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)  # makes the rename durable
    finally:
        os.close(folder)
