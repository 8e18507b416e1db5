"""``FENCEDLOCK_PROGRAMS`` decides which builds of the lock servers the tests use."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.any_server import describe_versions, program_of
from tests.support.etcd_servers import find_etcd, loses_data_when_killed
from tests.support.programs import ROOT

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the fake servers need a shell")


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("FENCEDLOCK_PROGRAMS", str(tmp_path))
    return tmp_path


def supply(programs: Path, kind: str, name: str, output: str = "") -> str:
    program = programs / kind / "bin" / name
    program.parent.mkdir(parents=True)
    program.write_text(f"#!/bin/sh\necho '{output}'\n")
    program.chmod(0o755)
    return str(program)


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        *((kind, "redis-server") for kind in ("redis", "redis6", "redis8")),
        ("valkey", "valkey-server"),
        *((kind, "etcd") for kind in ("etcd", "etcd35")),
        *((kind, "postgres") for kind in ("postgresql", "postgresql18")),
        ("pgbouncer", "pgbouncer"),
    ],
)
def test_a_supplied_program_is_preferred(programs: Path, kind: str, name: str) -> None:
    supplied = supply(programs, kind, name)
    assert program_of(kind) == supplied


@pytest.mark.parametrize("kind", ["valkey", "etcd35", "postgresql18"])
def test_a_kind_without_a_folder_uses_the_usual_program(
    programs: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    supply(programs, "redis6", "redis-server")
    found = program_of(kind)
    monkeypatch.delenv("FENCEDLOCK_PROGRAMS")
    assert found == program_of(kind)


def test_a_folder_without_the_program_is_an_error(programs: Path) -> None:
    supply(programs, "etcd35", "etcd")
    with pytest.raises(pytest.UsageError, match="has no executable etcdctl"):
        find_etcd("etcd35", "etcdctl")


def test_a_relative_path_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FENCEDLOCK_PROGRAMS", ".")
    with pytest.raises(pytest.UsageError, match="not the absolute path"):
        program_of("valkey")


def test_pytest_stops_if_the_variable_names_no_folder(programs: Path) -> None:
    programs.rmdir()
    command = [sys.executable, "-m", "pytest", "-q", "--collect-only", __file__]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert f"ERROR: FENCEDLOCK_PROGRAMS is '{programs}'" in done.stderr


def test_the_header_shows_versions_and_missing_or_broken_servers(programs: Path) -> None:
    supply(programs, "redis8", "redis-server", "Redis server v=8.1.23 sha=0:0 bits=64")
    Path(supply(programs, "redis", "redis-server")).write_text("not a program")
    assert "redis (does not run), redis6 (missing), redis8 8.1.23" in describe_versions()


@pytest.mark.parametrize(
    ("version", "is_affected"),
    [("3.4.23", False), ("3.5.0", True), ("3.5.2", True), ("3.5.3", False), ("3.5.16", False)],
)
def test_the_exceptions_for_old_etcd_depend_on_its_version(
    programs: Path, version: str, is_affected: bool
) -> None:
    supply(programs, "etcd35", "etcd", f"etcd Version: {version}")
    assert loses_data_when_killed("etcd35") == is_affected
