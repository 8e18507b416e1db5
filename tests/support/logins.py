"""Servers whose password a test can change."""

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from tests.support.any_server import any_kind_of

SECRET = "s3cr3t p@ss'word"


class Login(NamedTuple):
    """A server that has the user ``app``, whose password is :data:`SECRET` at first."""

    server: Any
    url: str
    rotate: Callable[[str], None]
    """Changes the password, and ends the sessions of the user."""


def redis_login(server: Any) -> Login:
    def rotate(password: str) -> None:
        for node in getattr(server, "nodes", server.parts):
            with node.node_client() as admin:
                rules = ("on", "resetpass", f">{password}", "allkeys", "allchannels", "+@all")
                admin.execute_command("ACL", "SETUSER", "app", *rules)
                admin.execute_command("CLIENT", "KILL", "USER", "app")

    rotate(SECRET)
    return Login(server, server.url.replace("://", "://app@"), rotate)


def postgresql_login(server: Any) -> Login:
    def rotate(password: str) -> None:
        server.sql("ALTER ROLE app PASSWORD '{}'".format(password.replace("'", "''")))
        sessions = "FROM pg_stat_activity WHERE usename = 'app'"
        server.sql(f"SELECT pg_terminate_backend(pid) {sessions}")

    server.sql("CREATE ROLE app LOGIN SUPERUSER")
    rules = "host all app 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n"
    (server.data / "pg_hba.conf").write_text(rules)
    server.kill()
    server.start()
    rotate(SECRET)
    return Login(server, server.url.replace("postgres@", "app@"), rotate)


def etcd_login(server: Any) -> Login:
    def rotate(password: str) -> None:
        server.ctl("user", "passwd", "app", "--interactive=false", user="root:root", stdin=password)

    for user, password in (("root", "root"), ("app", SECRET)):
        server.ctl("user", "add", f"{user}:{password}")
        server.ctl("user", "grant-role", user, "root")
    server.ctl("auth", "enable")
    return Login(server, server.url.replace("://", "://app@"), rotate)


@pytest.fixture
def login(request: pytest.FixtureRequest, own_server: Callable[..., Any]) -> Login:
    kind = request.param
    if kind == "postgresql":
        return postgresql_login(own_server(any_kind_of(kind)))
    if kind == "etcd":
        return etcd_login(own_server(any_kind_of(kind), bcrypt_cost="4"))
    return redis_login(own_server(any_kind_of(kind) if kind == "redis" else kind))


def on(*kinds: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("login", kinds, indirect=True)
