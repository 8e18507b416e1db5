"""Nemeses (faults) for any kind of simulated server.

The ``deed`` of a nemesis injects the fault at once. It returns the affected processes, and a
function that undoes the fault. It returns None if it has done nothing, for example because the
server is already down. The rules draw conclusions from each recorded fault, so a skipped fault
is not recorded.
"""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.tools.simulation.run import Run

type Damage = tuple[list[str], Callable[[], object]]
EVERYBODY = ["*"]
STALLING_SECONDS = 0.05
"""For how long ``break-and-stall`` delays new requests. Most holds end in this time."""


@dataclass(frozen=True)
class SimulatedNemesis:
    """One way to break things: its deed returns who will suffer, and what heals it."""

    name: str
    deed: Callable[[Run, random.Random], Damage | None]
    leases: tuple[float, float]
    """The shortest and the longest time that it lasts, in leases."""
    breaks_exclusion: bool = False
    """True if, as documented, two may believe to hold a lock at the same time after this."""
    not_with: tuple[str, ...] = ()
    """Other nemeses that the documentation does not promise to survive together with this one."""


def nothing() -> None:
    pass


def kill_client(run: Run, rng: random.Random) -> Damage:
    slot = rng.randrange(len(run.slots))
    name = run.slots[slot].process.name
    run.kill(slot)
    return [name], nothing


def freeze_client(run: Run, rng: random.Random) -> Damage:
    process = rng.choice(run.slots).process
    process.freeze()
    return [process.name], process.thaw


def fork_client(run: Run, rng: random.Random) -> Damage | None:
    slot = rng.randrange(len(run.slots))
    parent = run.slots[slot]
    if parent.client is None or parent.process.is_frozen:
        return None
    run.fork(slot)
    return [], nothing


def _bent(run: Run, slot: int, **settings: Any) -> Damage:
    link = run.links[slot]
    vars(link).update(settings)
    return [f"p{slot}"], lambda: vars(link).update(dict.fromkeys(settings, 0.0))


def delay(run: Run, rng: random.Random) -> Damage:
    seconds = rng.choice([0.03, 0.1, 0.13, 0.7]) * run.lease_seconds
    return _bent(run, rng.randrange(len(run.slots)), delay_seconds=seconds)


def lose_replies(run: Run, rng: random.Random) -> Damage:
    return _bent(run, rng.randrange(len(run.slots)), lost_fraction=rng.choice([0.05, 0.2, 0.4]))


def late_packets(run: Run, rng: random.Random) -> Damage:
    seconds = rng.uniform(0.05, 2) * run.lease_seconds
    fraction = rng.choice([0.05, 0.2, 0.4])
    return _bent(run, rng.randrange(len(run.slots)), late_fraction=fraction, late_seconds=seconds)


def silence(run: Run, rng: random.Random) -> Damage:
    slot = rng.randrange(len(run.slots))
    link = run.links[slot]
    link.is_silent_up, link.is_silent_down = rng.choice(
        [(True, False), (False, True), (True, True)]
    )
    return [f"p{slot}"], link.speak


def cut(run: Run, rng: random.Random) -> Damage:
    slot = rng.randrange(len(run.slots))
    run.links[slot].cuts += 1
    run.server.cut(run.links[slot])
    return [f"p{slot}"], nothing


def break_and_stall(run: Run, rng: random.Random) -> Damage | None:
    """Break the locks of a holder, and delay its next requests beyond their timeouts.

    The first attempt of its release gets no response, but a second attempt does.
    """
    damage = break_and_isolate(run, rng)
    if damage is None:
        return None
    targets, heal = damage
    run.world.after(min(STALLING_SECONDS, run.lease_seconds / 10), heal)
    return targets, nothing


def break_and_isolate(run: Run, rng: random.Random) -> Damage | None:
    """Break the locks of a holder, and let none of its requests reach the server in time.

    Both attempts of its release get no response, so only the heartbeat's retry can find the loss.
    """
    holding = [slot for slot, contenders in enumerate(run.slots) if contenders.holds()]
    if not holding:
        return None
    slot = rng.choice(holding)
    stalls = run.links[slot].stalls
    stalls.append(run.lease_seconds)
    run.break_locks_of(slot)
    return [f"p{slot}"], stalls.pop


def raise_floor(run: Run, rng: random.Random) -> Damage:
    """Nobody suffers, but the tokens of a lock are ahead afterwards.

    On Redis, by less than a second they can't be distinguished from an estimate of the clock that
    is off.
    """
    run.raise_floor(rng.choice(["fair", "mixed"]), rng.choice([5, 100]))
    return [], nothing


OF_CLIENTS: tuple[SimulatedNemesis, ...] = (
    SimulatedNemesis("kill-client", kill_client, (0, 0)),
    SimulatedNemesis("freeze-client", freeze_client, (0.2, 2.5)),
    SimulatedNemesis("fork-client", fork_client, (0, 0)),
    SimulatedNemesis("raise-floor", raise_floor, (0, 0)),
    SimulatedNemesis("cut", cut, (0, 0)),
    SimulatedNemesis("delay", delay, (0.5, 3)),
    SimulatedNemesis("silence", silence, (0.2, 2.5)),
    SimulatedNemesis("lose-replies", lose_replies, (0.3, 1.5)),
    SimulatedNemesis("late-packets", late_packets, (0.3, 1.5)),
    # It lasts until the second attempt has begun, so that the next stall can't hit that attempt.
    SimulatedNemesis("break-and-stall", break_and_stall, (0.5, 0.7)),
    SimulatedNemesis("break-and-isolate", break_and_isolate, (0.3, 0.4)),
)
"""What goes wrong with clients, their networks and their operators, whatever server they have."""


def drawn(nemeses: Mapping[str, SimulatedNemesis], seed: int) -> tuple[str, ...]:
    """Return the nemeses that this seed draws: none, some, or all that go together."""
    rng = random.Random(f"{seed} nemeses")
    chosen: list[SimulatedNemesis] = []
    for name in rng.sample(list(nemeses), rng.randint(0, len(nemeses))):
        nemesis = nemeses[name]
        if not any(
            nemesis.name in other.not_with or other.name in nemesis.not_with for other in chosen
        ):
            chosen.append(nemesis)
    return tuple(nemesis.name for nemesis in chosen)
