"""``check_settings()`` and ``fencedlock doctor`` warn of unsafe Redis settings."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import fencedlock
from fencedlock._cli.doctor import examine
from tests.backends.redis.redis_helpers import nodes_of, user, without
from tests.support.fixture_types import Connect
from tests.support.servers import REDIS_KINDS, RedisServer

NewRedis = Callable[..., RedisServer]

CACHE = {"maxmemory": "1gb", "maxmemory_policy": "volatile-lru"}


def doctor_warnings(client: fencedlock.Client) -> str:
    return "\n".join(text for severity, text in examine(client) if severity != "ok")


@pytest.mark.parametrize("server_kind", REDIS_KINDS)
@pytest.mark.parametrize("hidden", ["renamed", "forbidden"])
def test_without_config_the_settings_are_read_from_info(
    server_kind: str, hidden: str, own_server: NewRedis, connect: Connect
) -> None:
    server = own_server(server_kind, **CACHE)
    client = connect(
        without("CONFIG", server).url if hidden == "renamed" else user(server, "-config")
    )
    assert client._state.backend.check_settings(20) == []
    assert "could not check" not in doctor_warnings(client)
    assert doctor_warnings(client).count("set appendonly to yes") == 1


def test_only_the_doctor_warns_of_a_missing_append_only_file(client: fencedlock.Client) -> None:
    assert client._state.backend.check_settings(20) == []
    assert "has no append-only file" in doctor_warnings(client)


def test_a_warning_on_stderr_names_the_library_and_the_server(own_server: NewRedis) -> None:
    server = own_server(**CACHE)
    program = (
        "import sys, fencedlock\n"
        "with fencedlock.RLock('x', client=fencedlock.connect(sys.argv[1])): input()"
    )
    command = [sys.executable, "-c", program, user(server, "-persist")]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stderr=pipe, text=True) as process:
        assert process.stderr is not None
        line = process.stderr.readline()
        process.communicate("\n")
    assert line.startswith(
        f"fencedlock has found that the lock server at 127.0.0.1:{server.port}/0 is unprotected"
    )
    assert "secret" not in line


SAFE = {"appendonly": "yes", "appendfsync": "always"}


@pytest.mark.parametrize(
    ("settings", "rules", "expected"),
    [
        (SAFE, "", []),
        ({"save": "3600 1"}, "", ["set appendonly to yes"]),  # a stock server
        ({"appendonly": "yes"}, "", ["to always (it is everysec)"]),
        (SAFE | {"appendfsync": "no"}, "", ["to always (it is no)"]),
        (SAFE | {"no_appendfsync_on_rewrite": "yes"}, "", ["no-appendfsync-on-rewrite to no"]),
        (SAFE | CACHE, "", []),
        (SAFE | CACHE, "-persist", ["allow the PERSIST command"]),
        (SAFE, "-publish", ["waiters poll"]),
        (SAFE, "-config", ["make sure that appendfsync is always"]),
        (SAFE, "-info", ["allow the INFO command", "version", "free memory"]),
        (SAFE, "-info -config", ["allow the INFO", "version", "free memory", "appendonly is yes"]),
    ],
    ids=str,
)
def test_the_doctor_reports_each_unsafe_or_unreadable_setting(
    settings: dict[str, str],
    rules: str,
    expected: list[str],
    own_server: NewRedis,
    connect: Connect,
) -> None:
    client = connect(user(own_server(**settings), *rules.split()))
    warnings = [each for each in doctor_warnings(client).splitlines() if "is slow" not in each]
    assert len(warnings) == len(expected), warnings
    for words, warning in zip(expected, warnings, strict=True):
        assert words in warning


@pytest.mark.parametrize("kind", ["quorum", "cluster"])
def test_the_doctor_names_each_server(kind: str, own_server: NewRedis, connect: Connect) -> None:
    server = own_server(kind, save="3600 1", **CACHE)
    warnings = doctor_warnings(connect(user(server, "-config", "-persist")))
    for node in nodes_of(server):
        assert warnings.count(f":{node.port}/0 is unprotected") == 1
        assert warnings.count(f":{node.port}/0 has no append-only file") == 1


def test_a_quorum_with_a_quarantine_needs_no_persistence(
    own_server: NewRedis, connect: Connect
) -> None:
    backend = connect(own_server("quorum").url.partition("?")[0])._state.backend
    assert backend.check_settings(20) + backend.diagnose(20).risks() == []


def test_the_embedded_server_needs_no_fsync(short_folder: Path, connect: Connect) -> None:
    backend = connect(f"embedded://{short_folder}/managed")._state.backend
    assert backend.diagnose(20).risks() == []
