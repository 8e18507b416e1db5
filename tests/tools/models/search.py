"""Searches all states of a model, and reports the shortest trace that violates a guarantee."""

import argparse
import shlex
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol


class Model(Protocol):
    """All that can happen to some contenders. Its states are tuples."""

    first: Any

    def __init__(self, contenders: int, without: str, faults: Sequence[str]) -> None:
        """Build the model without one of its rules, and with these faults."""

    def steps(self, world: Any) -> Iterator[tuple[str, Any]]:
        """Yield each next state, with a description of the step that leads there."""

    def damage_of(self, world: Any) -> str:
        """Return which promise is broken in this state, or an empty text."""


class Rule(NamedTuple):
    """A rule of a protocol, and what a search needs in order to show that the rule is necessary."""

    text: str
    damage: str
    """The first violation that the search finds without the rule."""
    faults: Sequence[str] = ()
    contenders: int = 2


class Found(NamedTuple):
    """What a search has found."""

    states: int
    is_complete: bool
    damage: str = ""
    story: Sequence[str] = ()


def search(model: Model, most_states: int) -> Found:
    """Go through the states, the nearest first, until a promise is broken or all were seen.

    Of the states that were seen, only their hashes are kept, which are 64 bits long.
    """
    came_from = {hash(model.first): 0}
    line = [model.first]
    while line and len(came_from) <= most_states:
        following = []
        for world in line:
            before = hash(world)
            for _, after in model.steps(world):
                seen = hash(after)
                if seen in came_from:
                    continue
                came_from[seen] = before
                following.append(after)
                damage = model.damage_of(after)
                if damage:
                    return Found(len(came_from), False, damage, _story(model, came_from, seen))
        line = following
    return Found(len(came_from), not line)


def _story(model: Model, came_from: dict[int, int], end: int) -> list[str]:
    """Return the steps that have led to the state with this hash."""
    way = [end]
    while came_from[way[-1]]:
        way.append(came_from[way[-1]])
    story, world = [], model.first
    for wanted in way[-2::-1]:
        text, world = next(step for step in model.steps(world) if hash(step[1]) == wanted)
        story.append(text)
    return story


def model_of(
    kind: type[Model], rules: Mapping[str, Rule], faults: Sequence[str], arguments: Sequence[str]
) -> tuple[Model, int]:
    """Return the model that the arguments of a command ask for, and how many states to see."""
    parser = argparse.ArgumentParser(
        description="Search all states of a protocol model.",
        epilog="rules:\n" + "\n".join(f"  {name}: {rule.text}" for name, rule in rules.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--contenders", type=int, default=2)
    parser.add_argument(
        "--without",
        choices=rules,
        default="",
        metavar="RULE",
        help="disable a rule, and default to the faults and contenders that show its purpose",
    )
    parser.add_argument(
        "--faults",
        default=",".join(faults[:3]),
        help=f"faults in addition to delays: {', '.join(faults)} (default: the first three)",
    )
    parser.add_argument("--most-states", type=int, default=3_000_000)
    if without := parser.parse_args(arguments).without:
        rule = rules[without]
        parser.set_defaults(faults=",".join(rule.faults), contenders=rule.contenders)
    options = parser.parse_args(arguments)
    chosen = options.faults.split(",") if options.faults else []
    return kind(options.contenders, options.without, chosen), options.most_states


def run(name: str, kind: type[Model], rules: Mapping[str, Rule], faults: Sequence[str]) -> int:
    """Search as the arguments of this process ask, and print what was found."""
    model, most_states = model_of(kind, rules, faults, sys.argv[1:])
    print(
        "$", shlex.join(["python", "-m", f"tests.tools.models.{name}", *sys.argv[1:]]), flush=True
    )
    begun = time.monotonic()
    found = search(model, most_states)
    for number, text in enumerate(found.story, 1):
        print(f"{number:3}. {text}")
    print(found.damage or "no promise is broken", end=": ")
    print(f"{found.states:,} states, {'all' if found.is_complete else 'not all'}", end=", ")
    print(f"{time.monotonic() - begun:.0f} s")
    return int(bool(found.damage))
