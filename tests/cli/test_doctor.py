"""``fencedlock doctor``: its findings, output and exit status."""

import asyncio
import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from fencedlock._cli.main import main
from tests.support.fixture_types import Connect
from tests.support.servers import LockServer, RedisServer, free_port, start_server
from tests.support.waiting import eventually, reaches


def lines(output: str) -> dict[str, list[str]]:
    """Return the findings by their severity."""
    found: dict[str, list[str]] = {"ok": [], "skipped": [], "warning": [], "error": []}
    for line in output.splitlines()[1:]:
        severity, _, text = line.partition(" ")
        found[severity].append(text.strip())
    return found


def test_doctor_reports_version_round_trip_and_hand_off_time(
    backend: LockServer, capsys: pytest.CaptureFixture[str]
) -> None:
    status = main(["doctor", "--url", backend.url])
    output = capsys.readouterr().out
    found = lines(output)
    assert re.match(r"(Redis|Valkey|etcd|PostgreSQL|a cluster of) \d", found["ok"][0]), output
    assert any("round trip" in text for text in found["ok"])
    assert any("after its release" in text for text in found["ok"]), output
    assert not found["error"]
    assert status == bool(found["warning"])


@pytest.mark.parametrize("password", ["S3cret", "S3cret-but-wrong"])
def test_the_output_shows_the_address_but_not_the_password(
    password: str, own_server: Callable[..., Any], capsys: pytest.CaptureFixture[str]
) -> None:
    server = own_server()
    with server.client() as raw:
        raw.config_set("requirepass", "S3cret")
    main(["doctor", "--url", f"redis://default:{password}@127.0.0.1:{server.port}/0"])
    output = "".join(capsys.readouterr())
    assert f"127.0.0.1:{server.port}" in output
    assert "S3cret" not in output


@pytest.fixture
def own(own_server: Callable[..., Any]) -> RedisServer:
    server: RedisServer = own_server("redis")
    return server


def test_unsafe_settings_and_missing_permissions_are_reported(
    own: RedisServer, capsys: pytest.CaptureFixture[str]
) -> None:
    with own.client() as raw:
        raw.config_set("appendonly", "yes")
        raw.execute_command(
            *("ACL", "SETUSER", "deaf", "reset", "on", ">x", "~*", "+@all", "resetchannels")
        )
        url = f"redis://deaf:x@127.0.0.1:{own.port}/0?durable=false"
        assert main(["doctor", "--url", url, "--json"]) == 1
        told = json.loads(capsys.readouterr().out)
        assert "x@" not in told["server"]
        texts = [found["text"] for found in told["findings"] if found["severity"] == "warning"]
        assert any("remove durable=false" in text for text in texts), told
        assert any("does not allow this client to subscribe" in text for text in texts), told

        raw.execute_command("ACL", "SETUSER", "deaf", "-evalsha", "-eval")
        eventually(lambda: main(["doctor", "--url", url]) == 1)
        assert "locks can't be used" in lines(capsys.readouterr().out)["error"][0]


def test_environment_variables_apply_to_both_doctor_clients(
    own: RedisServer, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FENCEDLOCK_URL", own.url)
    monkeypatch.setenv("FENCEDLOCK_NAMESPACE", "shop")
    main(["doctor"])
    handed_over = re.search(r"gets a lock (-?[\d.]+) ms after its release", capsys.readouterr().out)
    assert handed_over is not None
    assert float(handed_over[1]) > 0
    with own.client() as raw:
        assert {key.partition(b":")[0] for key in raw.scan_iter()} <= {b"shop"}


def test_an_unreachable_server_or_missing_url_exits_with_status_2(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["doctor", "--url", f"redis://127.0.0.1:{free_port()}"]) == 2
    assert "connect" in capsys.readouterr().err
    monkeypatch.delenv("FENCEDLOCK_URL", raising=False)
    assert main(["doctor"]) == 2
    assert "FENCEDLOCK_URL" in capsys.readouterr().err


def test_a_server_that_rejects_lua_scripts_is_reported_as_an_error(
    own_server: Callable[..., Any], capsys: pytest.CaptureFixture[str]
) -> None:
    server = own_server()
    with server.client() as raw:
        raw.execute_command("ACL SETUSER default -eval")
    assert main(["doctor", "--url", server.url]) == 1
    assert "refuses to run Lua scripts" in lines(capsys.readouterr().out)["error"][0]


@pytest.mark.parametrize("kind", ["redis6", "valkey"])
def test_doctor_warns_if_scripts_ignore_min_replicas_to_write(
    kind: str, own_server: Callable[..., Any], capsys: pytest.CaptureFixture[str]
) -> None:
    def warns() -> bool:
        main(["doctor", "--url", server.url])
        return "ignores min-replicas-to-write" in capsys.readouterr().out

    server = own_server(kind)
    assert not warns()
    with server.client() as raw:
        raw.config_set("min-replicas-to-write", 1)
        is_ignored = raw.eval("return redis.pcall('SADD', KEYS[1], 1) == 1", 1, "probe") == 1
    assert warns() == is_ignored


@pytest.mark.parametrize("strict_keys", ["no", "yes"])
def test_locks_semaphores_and_doctor_work_on_kvrocks(
    strict_keys: str,
    tmp_path: Path,
    connect: Connect,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    program = shutil.which("kvrocks") or pytest.skip("there is no kvrocks: conda-forge has one")
    port = free_port()
    client = connect(url := f"redis://127.0.0.1:{port}")
    semaphore = fencedlock.asyncio.Semaphore("y", 2, client=client)

    async def turn() -> int:
        async with semaphore.permit() as permit:
            await permit.renew()
            return permit.slot

    async def crowd() -> set[int]:
        return set(await asyncio.gather(*(turn() for _ in range(20))))

    command = [program, "--port", str(port), "--dir", str(tmp_path)]
    command += ["--lua-strict-key-accessing", strict_keys]
    with start_server(command, tmp_path / "log") as server:
        try:
            eventually(lambda: reaches(client))
            for _ in range(20):  # Every 17th release writes a key that the script has not declared.
                with fencedlock.RLock("x", client=client):
                    pass
            with fencedlock.RLock("x", client=client):
                assert [each.name for each in client.locks()] == ["x"]
            assert asyncio.run(crowd()) == {0, 1}
            main(["doctor", "--url", url])
        finally:
            server.kill()
    found = lines(capsys.readouterr().out)
    assert found["ok"][0].startswith("Kvrocks")
    assert not found["error"]
    assert not [message for message in caplog.messages if "release" in message]
