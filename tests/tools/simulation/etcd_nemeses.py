"""Nemeses (faults) for a simulated etcd cluster and its clients."""

import random
from typing import TYPE_CHECKING

from tests.tools.simulation.nemeses import EVERYBODY, OF_CLIENTS, Damage, SimulatedNemesis, nothing

if TYPE_CHECKING:
    from tests.tools.simulation.etcd_network import Member
    from tests.tools.simulation.run import Run


def _freeze(members: list[Member]) -> Damage | None:
    frozen = [member for member in members if member.is_healthy]
    if not frozen:
        return None
    for member in frozen:
        member.freeze()

    def thaw() -> None:
        for member in frozen:
            if member.is_frozen:
                member.thaw()

    return EVERYBODY, thaw


def _kill(members: list[Member]) -> Damage | None:
    killed = [member for member in members if not member.is_down]
    if not killed:
        return None
    for member in killed:
        member.kill()

    def start() -> None:
        for member in killed:
            member.start()

    return EVERYBODY, start


def freeze_member(run: Run, rng: random.Random) -> Damage | None:
    return _freeze([rng.choice(run.server.members)])


def freeze_leader(run: Run, _rng: random.Random) -> Damage | None:
    leader = run.server.leader
    return _freeze([] if leader is None else [leader])


def freeze_majority(run: Run, rng: random.Random) -> Damage | None:
    return _freeze(rng.sample(run.server.members, 2))


def kill_member(run: Run, rng: random.Random) -> Damage | None:
    return _kill([rng.choice(run.server.members)])


def restart_cluster(run: Run, _rng: random.Random) -> Damage | None:
    return _kill(run.server.members)


def change_leader(run: Run, _rng: random.Random) -> Damage | None:
    return (EVERYBODY, nothing) if run.server.change_leader() else None


NEMESES: dict[str, SimulatedNemesis] = {
    nemesis.name: nemesis
    for nemesis in (
        *OF_CLIENTS,
        SimulatedNemesis("freeze-member", freeze_member, (0.1, 2)),
        SimulatedNemesis("freeze-leader", freeze_leader, (0.5, 2)),
        SimulatedNemesis("freeze-majority", freeze_majority, (0.1, 1.5)),
        SimulatedNemesis("kill-member", kill_member, (0, 1)),
        SimulatedNemesis("restart-cluster", restart_cluster, (0, 0.7)),
        SimulatedNemesis("change-leader", change_leader, (0, 0)),
    )
}
