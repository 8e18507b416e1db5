"""PgBouncer in transaction mode, in front of a PostgreSQL that has only a Unix socket."""

import getpass
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.servers import start_server
from tests.support.waiting import eventually


@contextmanager
def unix_pgbouncer(host: str) -> Iterator[str]:
    """Start a pool of one session, and provide the folder of its socket."""
    program = shutil.which("pgbouncer") or pytest.skip("the system has no pgbouncer: install it")
    with tempfile.TemporaryDirectory(prefix="fl") as name:
        folder = Path(name)
        (folder / "ini").write_text(
            f"[databases]\n* = host={host} user=postgres\n[pgbouncer]\nauth_type=any\n"
            f"unix_socket_dir={folder}\nlisten_port=5432\npool_mode=transaction\ndefault_pool_size=1\n"
        )
        user = None if os.geteuid() else "nobody"
        shutil.chown(folder, user or getpass.getuser())
        with start_server([program, f"{folder}/ini"], folder / "log", user=user) as process:
            try:
                eventually(lambda: "process up" in (folder / "log").read_text())
                yield name
            finally:
                process.kill()
