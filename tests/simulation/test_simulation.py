"""Simulated runs break no rule, are decided by their seed, and find planted bugs.

``FENCEDLOCK_SIMULATION_MINUTES=10 pytest tests/simulation`` runs for longer.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytest.importorskip("lupa", reason="lupa is not installed")
pytest.importorskip("greenlet", reason="greenlet is not installed")
pytest.importorskip("grpc", reason="grpcio is not installed")

from tests.support.programs import ROOT
from tests.tools.faults.plants import OF_ONE_SERVER
from tests.tools.simulation import etcd_plants

SYSTEMS = pytest.mark.parametrize("system", ["redis", "etcd"])
MINUTES = float(os.environ.get("FENCEDLOCK_SIMULATION_MINUTES", "0.1"))
MAX_PLANT_RUNS = 100
"""The limit of a search. It is not a time, so that the result does not depend on the machine."""
FIRST_SEEDS = {
    "depth of another": "81",
    "release of any hold": "13",
    "renewal from the answer": "13",
}
"""Where the search begins for a bug that only one in dozens of runs shows. It is 1 otherwise.

This only saves time. After a change of the protocol, other seeds show the bug.
"""
OF_STORES = {"check after the read"}
"""The planted bugs that are in stores, which are not simulated."""


def simulation(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run simulations in a process of their own, because they replace the clock of the library."""
    return subprocess.run(
        [sys.executable, "-m", "tests.tools.simulation", *arguments],
        cwd=ROOT,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    "system",
    [
        *("redis", "redis --threads 6", "etcd", "redis --shared-locks", "etcd --shared-locks"),
        *("etcd --threads 4 --crowded", "redis --threads 4 --crowded --shared-locks"),
    ],
)
@pytest.mark.parametrize(
    "runs",
    [
        pytest.param("--seed 1 --runs 2", id="fixed seeds"),
        pytest.param(f"--minutes {MINUTES}", id="random seeds", marks=pytest.mark.slow),
    ],
)
@pytest.mark.timeout(60 * (MINUTES + 5))
def test_no_rule_is_broken(system: str, runs: str) -> None:
    done = simulation(*system.split(), *runs.split(), "--model")
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@SYSTEMS
def test_clocks_may_drift(system: str) -> None:
    """In a long lease, even the small errors that NTP allows are longer than a packet's way."""
    done = simulation(
        *(system, "--seed", "1", "--runs", "3", "--lease", "30", "--seconds", "90"),
        *("--nemeses", "silence"),
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@SYSTEMS
def test_the_same_seed_gives_the_same_history(system: str) -> None:
    """Whatever the order of sets is."""
    first, second = (
        simulation(system, "--seed", "1", "--runs", "5", "--digests", PYTHONHASHSEED=seed)
        for seed in ("1", "2")
    )
    assert first.returncode == 0, first.stdout + first.stderr
    digests = [line for line in first.stdout.splitlines() if line[0].isdigit()][:5]
    assert len(set(digests)) == 5
    assert digests == [line for line in second.stdout.splitlines() if line[0].isdigit()][:5]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("system", "name"),
    [
        *(("redis", name) for name in sorted(set(OF_ONE_SERVER) - OF_STORES)),
        *(("etcd", name) for name in sorted(etcd_plants.PLANTS)),
    ],
)
def test_a_planted_bug_is_found_from_a_fixed_seed(system: str, name: str) -> None:
    plant = OF_ONE_SERVER.get(name) or etcd_plants.PLANTS[name]
    seed = FIRST_SEEDS.get(name, "1")
    nemeses = ",".join(name for name in plant.nemeses if name != "step-client-clock")
    done = simulation(
        *(system, "--seed", seed, "--nemeses", nemeses, "--plant", name, "--first"),
        *("--runs", f"{MAX_PLANT_RUNS}", "--threads", str(plant.threads)),
    )
    assert done.returncode == 1, done.stdout + done.stderr
    rules = {line.strip().partition(":")[0] for line in done.stdout.splitlines()}
    assert rules & set(plant.rules), done.stdout
