"""A wrong call of a public class names that class, and its signature shows the real arguments."""

import inspect
from typing import Any

import pytest

import fencedlock
import fencedlock.asyncio

WAYS_TO_LIMIT_A_WAIT = {
    "RLock": "lock.within",
    "FairLock": "lock.within",
    "Lock": "lock.within",
    "Semaphore": "semaphore.permit",
    "BoundedSemaphore": "semaphore.permit",
    "RWLock": "write.within",
    "Election": "campaign",
}

every_class = pytest.mark.parametrize(
    "cls",
    [
        pytest.param(getattr(package, name), id=f"{package.__name__}.{name}")
        for package in (fencedlock, fencedlock.asyncio)
        for name in WAYS_TO_LIMIT_A_WAIT
    ],
)


@every_class
def test_an_unknown_argument_names_the_class_that_was_called(cls: Any) -> None:
    advice = WAYS_TO_LIMIT_A_WAIT[cls.__name__]
    with pytest.raises(TypeError, match=rf"^{cls.__name__}\(\) has no .*'timeout'.*{advice}"):
        cls("x", timeout=3)
    with pytest.raises(TypeError, match=rf"^{cls.__name__}\(\) has no .*did you mean ttl="):
        cls("x", tll=3)


@every_class
def test_wrong_positional_arguments_name_the_class_that_was_called(cls: Any) -> None:
    for arguments in [(), ("x", 1, 2)]:
        with pytest.raises(TypeError, match=rf"^{cls.__name__}\(\) takes the name"):
            cls(*arguments)
    assert cls(name="x").name == "x"


@pytest.mark.parametrize("name", WAYS_TO_LIMIT_A_WAIT)
def test_the_methods_of_a_client_name_the_class_too(name: str) -> None:
    with fencedlock.connect("memory://") as client, pytest.raises(TypeError, match=f"^{name}"):
        getattr(client, name)("x", timeout=3)


@every_class
def test_the_signature_lists_every_argument(cls: Any) -> None:
    parameters = inspect.signature(cls).parameters
    assert {"name", "client", "ttl", "max_hold", "on_lost", "on_at_risk", "on_safe"} <= {
        *parameters
    }


@pytest.mark.parametrize("package", [fencedlock, fencedlock.asyncio])
def test_both_sides_of_an_rwlock_have_the_signatures_of_an_rlock(package: Any) -> None:
    rw = package.RWLock("x")
    for method in ("acquire", "release"):
        expected = inspect.signature(getattr(package.RLock("x"), method))
        assert inspect.signature(getattr(rw.read, method)) == expected
        assert inspect.signature(getattr(rw.write, method)) == expected
