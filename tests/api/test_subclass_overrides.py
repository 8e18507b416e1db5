"""Subclasses of Semaphore, RWLock and Election can override default arguments."""

from typing import Any

import pytest

import fencedlock


@pytest.mark.parametrize("base", [fencedlock.Semaphore, fencedlock.RWLock, fencedlock.Election])
def test_a_pickle_keeps_a_none_that_overrides_the_default_of_a_subclass(base: Any) -> None:
    received = []

    class Limited(base):  # type: ignore[misc]
        def __init__(self, name: str, *, max_hold: float | None = 60, **options: Any) -> None:
            received.append(max_hold)
            super().__init__(name, max_hold=max_hold, **options)

    with fencedlock.connect("memory://") as client:
        original: Any = Limited("x", client=client, max_hold=None)
        make, arguments, *_ = original.__reduce__()
        make(*arguments, client=client)
    assert received == [None, None]


def test_acquire_uses_the_timeout_of_an_overridden_permit() -> None:
    class Impatient(fencedlock.Semaphore):
        def permit(self, n: int = 1, *, timeout: Any = None) -> fencedlock.Permit:
            return super().permit(n, timeout=0.01 if timeout is None else timeout)

    with fencedlock.connect("memory://") as client:
        semaphore = Impatient("x", client=client)
        assert semaphore.acquire()
        assert not semaphore.acquire()
