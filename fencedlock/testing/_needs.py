"""Which resources a test needs, and which of them stay held for the rest of its class or module."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import pytest

from fencedlock._api.pools import MAX_VALUE, Reader, Writer, checked_count
from fencedlock._core.shared_locks import Limit, PermitRequest
from fencedlock._errors import ConfigurationError, FencedLockError

SHARED = Reader._permit_request
ALONE = Writer._permit_request

MARK_ERRORS = (FencedLockError, TypeError, ValueError)
"""What the arguments of a mark may raise."""


class Need(NamedTuple):
    """What a test has to hold. All tests take their needs in the order of the names."""

    name: str
    permit_request: PermitRequest
    timeout: float | None

    @classmethod
    def permit(cls, name: str, count: int, timeout: float | None) -> Need:
        """Return the need for one of so many. The plain name is that of a read-write lock."""
        permit_request = PermitRequest(1, Limit(checked_count("permits", count, 1, MAX_VALUE)))
        return cls(f"{name} (1 of {count})", permit_request, timeout)


def fencedlock(
    *names: str, shared: Any = (), permits: Any = None, timeout: Any = None
) -> list[Need]:
    """Return the needs of the mark with these arguments."""
    readers = [shared] if isinstance(shared, str) else names if shared is True else shared or ()
    counts = permits if isinstance(permits, Mapping) else dict.fromkeys(names, permits)
    counts = {} if permits is None else counts
    every = [*names, *readers, *counts]
    if not every or not all(isinstance(name, str) for name in every):
        raise ConfigurationError("name the resources: @pytest.mark.fencedlock('db', 'gpu')")
    return [
        *(Need(name, SHARED if name in (*readers, *counts) else ALONE, timeout) for name in every),
        *(Need.permit(name, count, timeout) for name, count in counts.items()),
    ]


def in_order(needs: Iterable[Need]) -> list[Need]:
    """Sort needs by name. Of two needs for one name, the exclusive one comes first, and counts."""
    return sorted(needs, key=lambda need: (need.name, need.permit_request.permits))


def is_skipped(item: pytest.Item) -> bool:
    """Return True if it is certain that the test will not run."""
    conditions = [each for mark in item.iter_markers("skipif") for each in mark.args]
    return bool(item.get_closest_marker("skip")) or any(each is True for each in conditions)


def needs_of(item: pytest.Item) -> list[Need]:
    """Return the needs of a test's marks and of its ``one_of`` fixtures. Raises MARK_ERRORS."""
    choices = [getattr(each.func, "fencedlock_need", None) for each in _fixtures_of(item)]
    return [*filter(None, choices), *_needs_of_marks(item.iter_markers("fencedlock"))]


def _needs_of_marks(marks: Iterable[pytest.Mark]) -> list[Need]:
    return [need for mark in marks for need in fencedlock(*mark.args, **mark.kwargs)]


def _fixtures_of(item: pytest.Item) -> list[Any]:
    by_name = getattr(getattr(item, "_fixtureinfo", None), "name2fixturedefs", {})
    return [each for definitions in by_name.values() for each in definitions]


class Scopes:
    """The needs that last from the set-up of a marked class or module until its teardown."""

    def __init__(self, items: Iterable[pytest.Item]) -> None:
        self._items: dict[pytest.Collector, list[pytest.Item]] = defaultdict(list)
        self._needs: dict[pytest.Collector, list[Need]] = {}
        for item in items:
            for scope in _marked_scopes(item):
                self._items[scope].append(item)

    def needs_around(self, item: pytest.Item) -> list[Need]:
        """Return the lasting needs of the test's class and module. Raises MARK_ERRORS."""
        return [need for scope in _marked_scopes(item) for need in self._needs_of(scope)]

    def kept_between(self, item: pytest.Item, next_item: pytest.Item) -> set[str]:
        """Return the names that stay held from one test to the next."""
        common = set(_marked_scopes(item)).intersection(_marked_scopes(next_item))
        return {need.name for scope in common for need in self._needs.get(scope, ())}

    def _needs_of(self, scope: pytest.Collector) -> list[Need]:
        if scope not in self._needs:
            self._needs[scope] = self._find_needs(scope)
        return self._needs[scope]

    def _find_needs(self, scope: pytest.Collector) -> list[Need]:
        items = [each for each in self._items[scope] if not is_skipped(each)]
        lifetimes = {"class", "module"} if isinstance(scope, pytest.Module) else {"class"}
        if not any(each.scope in lifetimes for item in items for each in _fixtures_of(item)):
            return []  # nothing is set up for several tests, so others may run between them
        last = in_order(_needs_of_marks(_own_marks(scope)))[-1]
        # Names are taken in their order, which rules out deadlocks between workers. So whatever
        # any of the tests needs before the scope's own names has to be taken at the beginning.
        needs = []
        for item in items:
            with suppress(*MARK_ERRORS):  # it fails its own test
                needs += [need for need in needs_of(item) if need.name <= last.name]
        strongest = {need.name: need for need in reversed(in_order(needs))}
        # The timeout of a single test must not fail the others.
        return [need._replace(timeout=last.timeout) for need in strongest.values()]


def _own_marks(scope: pytest.Collector) -> list[pytest.Mark]:
    return [mark for mark in scope.own_markers if mark.name == "fencedlock"]


def _marked_scopes(item: pytest.Item) -> list[pytest.Collector]:
    nodes = [each for each in item.listchain() if isinstance(each, pytest.Class | pytest.Module)]
    return [each for each in nodes if _own_marks(each)]
