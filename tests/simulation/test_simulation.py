"""Simulated runs have no violations, are deterministic, and detect planted bugs.

``FENCEDLOCK_SIMULATION_MINUTES=10 pytest tests/simulation`` runs for longer.
"""

import itertools
import json
import os
import re
from pathlib import Path

import pytest

pytest.importorskip("lupa", reason="lupa is not installed")
pytest.importorskip("greenlet", reason="greenlet is not installed")
pytest.importorskip("grpc", reason="grpcio is not installed")

from tests.simulation.simulation_command import simulation
from tests.tools.faults.history import Event, History
from tests.tools.faults.plants import OF_ONE_SERVER
from tests.tools.simulation import etcd_plants

SYSTEMS = pytest.mark.parametrize("system", ["redis", "etcd"])
MINUTES = float(os.environ.get("FENCEDLOCK_SIMULATION_MINUTES", "0.5"))
MAX_PLANT_RUNS = 100
"""The search is limited by runs, not time, so that the result does not depend on the machine."""
FIRST_SEEDS = {"depth of another": "81", "release of any hold": "16"}
"""The first seed for bugs that show up in only one of dozens of runs. The default is 1.

This only saves time. After a change of the protocol, other seeds show the bug.
"""
OF_STORES = {"check after the read"}
"""The planted bugs that are in stores, which are not simulated."""


@pytest.mark.parametrize(
    "system",
    [
        *("redis", "redis --threads 6", "etcd", "redis --shared-locks", "etcd --shared-locks"),
        *("etcd --threads 4 --crowded", "redis --threads 4 --crowded --shared-locks"),
        "redis --lease 4 --seconds 10 --nemeses break-and-isolate",
    ],
)
@pytest.mark.parametrize(
    "runs",
    [
        pytest.param("--seed 1 --runs 1", id="fixed seed"),
        pytest.param(f"--minutes {MINUTES}", id="random seeds"),
    ],
)
@pytest.mark.timeout(60 * (MINUTES + 5))
@pytest.mark.expensive(cases=10)
def test_simulated_runs_have_no_violations(system: str, runs: str) -> None:
    done = simulation(*system.split(), *runs.split(), "--model")
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_skipped_fault_is_not_recorded(tmp_path: Path) -> None:
    """Each of these faults is skipped while another one is in progress."""
    file = tmp_path / "history.jsonl"
    done = simulation(
        *("redis", "--seed", "1", "--runs", "1", "--seconds", "5", "--history", str(file)),
        *("--nemeses", "restart-server,wipe-server,fail-over", "--lease", "0.2", "--threads", "0"),
    )
    assert done.returncode == 0, done.stdout + done.stderr
    faults = History([Event(*json.loads(line)) for line in file.read_text().splitlines()]).faults
    assert len({fault.name for fault in faults}) == 3
    assert all(one.healed <= later.begun for one, later in itertools.pairwise(faults))


@SYSTEMS
@pytest.mark.expensive(cases=1)
def test_clock_drift_causes_no_violation(system: str) -> None:
    """Over a long lease, even the small drift that NTP allows exceeds the network latency."""
    done = simulation(
        *(system, "--seed", "1", "--runs", "3", "--lease", "30", "--seconds", "90"),
        *("--nemeses", "silence"),
    )
    assert done.returncode == 0, done.stdout + done.stderr


@SYSTEMS
@pytest.mark.expensive(cases=1)
def test_the_same_seed_gives_the_same_history(system: str) -> None:
    """The history must not depend on the iteration order of sets."""
    first, second = (
        simulation(system, "--seed", "1", "--runs", "5", "--digests", PYTHONHASHSEED=seed)
        for seed in ("1", "2")
    )
    assert first.returncode == 0, first.stdout + first.stderr
    digests = [line for line in first.stdout.splitlines() if line[0].isdigit()][:5]
    assert len(set(digests)) == 5
    assert digests == [line for line in second.stdout.splitlines() if line[0].isdigit()][:5]


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("system", "name"),
    [
        *(("redis", name) for name in sorted(set(OF_ONE_SERVER) - OF_STORES)),
        *(("etcd", name) for name in sorted(etcd_plants.PLANTS)),
    ],
)
@pytest.mark.expensive(cases=4)
def test_a_planted_bug_is_found_from_a_fixed_seed(system: str, name: str) -> None:
    plant = OF_ONE_SERVER.get(name) or etcd_plants.PLANTS[name]
    seed = FIRST_SEEDS.get(name, "1")
    done = simulation(
        system, "--seed", seed, "--plant", name, "--first", "--runs", f"{MAX_PLANT_RUNS}"
    )
    assert done.returncode == 1, done.stdout + done.stderr
    rules = {line.strip().partition(":")[0] for line in done.stdout.splitlines()}
    assert rules & set(plant.rules), done.stdout


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name", [name for name, plant in OF_ONE_SERVER.items() if "silent losses" in plant.rules]
)
@pytest.mark.expensive(cases=1)
def test_a_silent_loss_is_found_in_at_least_half_of_twenty_seeds(name: str) -> None:
    done = simulation("redis", "--seed", "1", "--runs", "20", "--plant", name)
    found = re.search(r"(\d+) of 20 runs violate the rule 'silent losses'", done.stdout)
    assert found is not None, done.stdout + done.stderr
    assert int(found[1]) >= 10
