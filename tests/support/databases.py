"""Real SQL servers for tests. Each has a folder of its own, listens on a unix socket and ends with
the test session.
"""

import getpass
import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.postgresql_programs import (
    find_postgresql,
    installed_programs,
    make_data,
    run,
    server_folder,
)
from tests.support.server_programs import supplied_program
from tests.support.servers import LOGS, free_port, start_server

USES_MYSQL = os.environ.get("FENCEDLOCK_MYSQL") == "1"
"""True if databases of the kind ``mysql`` are on MySQL instead of MariaDB."""


class DatabaseServer:
    """A SQL server in a folder. It listens on a unix socket only, and makes a database for each
    test.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._made = 0

    def stop(self) -> None:
        raise NotImplementedError

    def new_database(self, name: str | None = None) -> dict[str, str]:
        """Make a database, and return the arguments with which a driver connects to it. An existing
        one with this name is replaced.
        """
        raise NotImplementedError

    def _next_name(self) -> str:
        self._made += 1
        return f"test{os.getpid()}_{self._made}"

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_process": None}  # only its maker stops it


class PostgreSQLServer(DatabaseServer):
    """PostgreSQL from the system's packages, or else of the kind ``postgresql18``."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        kind = "postgresql" if installed_programs("postgresql") else "postgresql18"
        self._programs = find_postgresql(kind)
        self.folder = server_folder()
        make_data(self._programs, self.folder / "data")
        LOGS.setdefault(self.folder / "log", None)
        options = f"-F -k {self.folder} -c max_connections=300 -c listen_addresses="
        self._run("pg_ctl", "start", "--wait", f"--log={self.folder}/log", f"--options={options}")

    def _run(self, program: str, *arguments: str) -> None:
        run(self._programs / program, f"--pgdata={self.folder}/data", *arguments)

    def new_database(self, name: str | None = None) -> dict[str, str]:
        name = name or self._next_name()
        database = {"host": str(self.folder), "user": "postgres", "dbname": name}
        script = f"DROP DATABASE IF EXISTS {name};\nCREATE DATABASE {name};"
        self.psql({**database, "dbname": "postgres"}, script).check_returncode()
        return database

    def psql(self, database: dict[str, str], script: str) -> subprocess.CompletedProcess[str]:
        """Run a script in psql, and return what came of it."""
        command = [
            str(self._programs / "psql"),
            "-h",
            database["host"],
            "-U",
            database["user"],
            "-d",
            database["dbname"],
            "-v",
            "ON_ERROR_STOP=1",
            "-X",
            "-q",
        ]
        return subprocess.run(command, input=script, capture_output=True, text=True)

    def stop(self) -> None:
        self._run("pg_ctl", "stop", "--mode=immediate")
        shutil.rmtree(self.folder)


class _MySQLLikeServer(DatabaseServer):
    """What MySQL and MariaDB have in common."""

    def _start(self, server: str, user: str, *options: str) -> None:
        folder = self.folder
        self.socket = str(folder / "s")
        command = [
            server,
            "--no-defaults",
            f"--datadir={folder}/data",
            f"--user={user}",
            f"--socket={self.socket}",
            "--skip-networking",
            "--performance-schema",
            "--performance-schema-instrument=wait/lock/metadata/sql/mdl=ON",
        ]
        quick = [
            "--innodb-flush-log-at-trx-commit=0",
            "--innodb-buffer-pool-size=16M",
        ]
        self._process = start_server([*command, *quick, *options], folder / "log", cwd=folder)
        while not self._answers():
            if self._process.poll() is not None:
                raise RuntimeError(
                    f"{server} does not start: {(folder / 'log').read_text()[-2000:]}"
                )
            time.sleep(0.01)

    def _answers(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(self.socket) == 0

    def new_database(self, name: str | None = None) -> dict[str, str]:
        name = name or self._next_name()
        import pymysql

        connection = pymysql.connect(unix_socket=self.socket, user="root")
        connection.cursor().execute(f"DROP DATABASE IF EXISTS {name}")
        connection.cursor().execute(f"CREATE DATABASE {name} CHARACTER SET utf8mb4")
        connection.close()
        return {"unix_socket": self.socket, "user": "root", "database": name}

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()


class MariaDBServer(_MySQLLikeServer):
    """MariaDB from the system's packages."""

    def __init__(self, folder: Path, *options: str, user: str | None = None) -> None:
        super().__init__(folder)
        install, server = shutil.which("mariadb-install-db"), shutil.which("mariadbd")
        if install is None or server is None:
            pytest.skip(
                "the system has no mariadbd: install its package mariadb-server to test with it"
            )
        user = user or getpass.getuser()
        made = [
            install,
            "--no-defaults",
            f"--datadir={folder}/data",
            f"--user={user}",
            "--auth-root-authentication-method=normal",
            "--skip-test-db",
        ]
        subprocess.run(made, check=True, capture_output=True)
        self._start(server, user, "--innodb-log-file-size=8M", *options)


class MySQLServer(_MySQLLikeServer):
    """MySQL from ``FENCEDLOCK_PROGRAMS``."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        server = supplied_program("mysql", "mysqld") or pytest.fail(
            "FENCEDLOCK_PROGRAMS has no MySQL: set it to the output of .ci/servers --mysql"
        )
        user = getpass.getuser()
        made = [server, "--no-defaults", "--initialize-insecure", f"--datadir={folder}/data"]
        subprocess.run([*made, f"--user={user}"], check=True, capture_output=True)
        self._start(server, user, "--mysqlx=OFF", "--sync-binlog=0")


class _TCPServer(DatabaseServer):
    """A server from conda-forge, on a port."""

    def _start(self, program: str, package: str, *arguments: str) -> None:
        found = shutil.which(program) or pytest.skip(
            f"there is no {program} in PATH: install {package} from conda-forge to test with it"
        )
        self._process = start_server([found, *arguments], self.folder / "log", cwd=self.folder)

    def _wait_until(self, works: Callable[[], object]) -> None:
        while self._process.poll() is None:
            with suppress(Exception):
                if works():
                    return
            time.sleep(0.1)
        raise RuntimeError(f"it does not start: {(self.folder / 'log').read_text()[-2000:]}")

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()


class MongoServer(_TCPServer):
    """A replica set of one MongoDB."""

    def __init__(self, folder: Path) -> None:
        import pymongo

        super().__init__(folder)
        self.port = free_port()
        self._start(
            *("mongod", "mongodb", f"--dbpath={folder}", f"--port={self.port}", "--replSet=one"),
            *("--nounixsocket", "--quiet", "--setParameter=transactionLifetimeLimitSeconds=10"),
        )
        with pymongo.MongoClient[Any]("127.0.0.1", self.port, directConnection=True) as client:
            self._wait_until(lambda: client.admin.command("replSetInitiate"))
            self._wait_until(lambda: client.admin.command("hello")["isWritablePrimary"])

    def new_database(self, name: str | None = None) -> dict[str, str]:
        return {"port": str(self.port), "name": name or self._next_name()}


class S3Server(_TCPServer):
    """SeaweedFS. Its databases are prefixes in the bucket "shop"."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        parts = ("master", "volume", "filer", "s3")
        ports = {f"{part}.port{kind}": free_port() for part in parts for kind in ("", ".grpc")}
        self.port = ports["s3.port"]
        user = {"name": "test", "credentials": [{"accessKey": "test", "secretKey": "test"}]}
        (folder / "users").write_text(json.dumps({"identities": [{**user, "actions": ["Admin"]}]}))
        self._start(
            *(
                "weed",
                "seaweedfs",
                "server",
                f"-dir={folder}",
                "-ip=127.0.0.1",
                "-ip.bind=127.0.0.1",
                "-s3",
            ),
            *("-s3.config=users", "-s3.port.iceberg=0", "-volume.max=30", "-master.peers=none"),
            *(f"-{name}={port}" for name, port in ports.items()),
        )
        with closing(s3_client(self.port)) as client:
            self._wait_until(client.list_buckets)
            client.create_bucket(Bucket="shop")
            self._wait_until(lambda: client.put_object(Bucket="shop", Key="ready", Body=b"yes"))

    def new_database(self, name: str | None = None) -> dict[str, str]:
        return {"port": str(self.port), "name": f"{name or self._next_name()}/"}


def s3_client(port: int | str, attempts: int = 2) -> Any:
    import boto3
    from botocore.config import Config

    config = Config(retries={"total_max_attempts": attempts}, proxies={})
    session = boto3.Session("test", "test", region_name="us-east-1")
    return session.client("s3", endpoint_url=f"http://127.0.0.1:{port}", config=config)


DATABASE_SERVERS: dict[str, type[DatabaseServer]] = {
    "postgresql": PostgreSQLServer,
    "mysql": MySQLServer if USES_MYSQL else MariaDBServer,
    "mongodb": MongoServer,
    "s3": S3Server,
}
