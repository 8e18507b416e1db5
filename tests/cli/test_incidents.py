"""The commands name the cause of a stall."""

import json
import re

import pytest

import fencedlock
from fencedlock._cli.main import main
from fencedlock._core.capabilities import Feature
from tests.support.any_server import any_kind_of, restart_empty
from tests.support.promotions import promoted_after_a_crash
from tests.support.servers import wait_for_replicas
from tests.support.waiting import eventually, reaches


@pytest.fixture
def call(capsys):
    return lambda url, *words: (main([*words, "--url", url]), capsys.readouterr().out)


def test_each_command_prints_the_label(backend, connect, name, call):
    with fencedlock.Lock(name, client=connect(backend.url), label="invoice 7"):
        for command in (["ls"], ["top", "--count=1"], ["show"], ["ls", "--json"]):
            assert "invoice 7" in call(backend.url, *command, name)[1]


@pytest.mark.parametrize(
    "kind", ["Lock", pytest.param("Semaphore", marks=pytest.mark.needs(Feature.SHARED_LOCKS))]
)
def test_a_holder_that_misses_its_renewals_is_marked(kind, backend, connect, contender, name, call):
    client = connect(backend.url, ttl=12)
    holder = contender("process", client)
    holder.ask("make", f"{name}/frozen", kind, label="x" * 100)
    holder.ask("acquire", f"{name}/frozen")
    with getattr(fencedlock, kind)(f"{name}/alive", client=client):
        assert "!" not in call(backend.url, "ls", name)[1]
        holder.freeze()
        table = eventually(lambda: "!" in (text := call(backend.url, "ls", name)[1]) and text)
    alive, frozen = re.findall(r"\ds +([\d.]+s!?) +0 ", table)
    assert (alive[-1], frozen[-1]) == ("s", "!")
    assert all(len(line) <= 80 for line in table.splitlines() if not line.startswith(name))
    assert "missed its renewal" in call(backend.url, "show", f"{name}/frozen")[1]
    holder.kill()


@pytest.fixture(params=["redis", "postgresql"])
def pausing(request, own_server, connect):
    """The URL of a server whose pause outlasts the test."""
    server = own_server(any_kind_of(request.param))
    if request.param == "postgresql":
        server = promoted_after_a_crash(server, connect)
    else:
        client = connect(server.url, quarantine=3600)
        client.ping()
        restart_empty(server)
        eventually(lambda: reaches(client))  # It tells later clients of the restart.
    return f"{server.url}?quarantine=3600"


def test_each_command_knows_the_pause(pausing, call):
    for words, status in [
        (["show", "x"], 0),
        (["ls"], 0),
        (["top", "--count=1"], 0),
        (["wait", "x", "--timeout=0"], 75),
        (["doctor"], 1),
    ]:
        got, output = call(pausing, *words)
        assert re.search(r"may have forgotten .* 3\d\d\d(\.\d)? ?s", " ".join(output.split()))
        assert (got, "free" in output) == (status, False)
    assert json.loads(call(pausing, "ls", "--json")[1]) == []


def test_the_doctor_names_a_silent_replica(own_server, call):
    master = own_server(appendonly="yes", repl_diskless_sync_delay="0")
    healthy, silent = (own_server(replicaof=f"127.0.0.1 {master.port}") for _ in range(2))
    wait_for_replicas(master, 2)
    eventually(lambda: "slow or silent" not in call(master.url, "doctor")[1])
    silent.freeze()
    output = call(master.url, "doctor")[1]
    assert f"the replica 127.0.0.1:{silent.port} of" in output
    assert str(healthy.port) not in output
    assert "ACL" not in output
