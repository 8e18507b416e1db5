"""A wrong call of a public class names that class, and its signature shows the real arguments."""

import inspect
from typing import Any, get_type_hints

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
    common = {"name", "client", "ttl", "max_hold", "on_lost"}
    assert parameters.keys() - {"value", "candidate"} == common


@every_class
@pytest.mark.parametrize("callback", ["on_at_risk", "on_safe"])
def test_a_callback_of_the_client_is_refused_with_advice(cls: Any, callback: str) -> None:
    with pytest.raises(TypeError, match=rf"'{callback}'.*pass it to configure\(\) or connect"):
        cls("x", **{callback: print})


@pytest.mark.parametrize("package", [fencedlock, fencedlock.asyncio])
def test_both_sides_of_an_rwlock_are_acquired_like_an_rlock(package: Any) -> None:
    rw = package.RWLock("x")
    expected = inspect.signature(package.RLock("x").acquire)
    assert inspect.signature(rw.read.acquire) == expected
    assert inspect.signature(rw.write.acquire) == expected


@pytest.mark.parametrize("package", [fencedlock, fencedlock.asyncio])
@pytest.mark.parametrize("name", ["Permit", "Term", "ReadLock", "WriteLock"])
def test_only_exclusive_locks_can_be_kept(package: Any, name: str) -> None:
    assert list(inspect.signature(getattr(package, name).release).parameters) == ["self"]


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


@every_class
def test_the_type_hints_can_be_evaluated_and_accept_a_client(cls: Any) -> None:
    assert issubclass(fencedlock.Client, get_type_hints(cls.__init__)["client"])


@pytest.mark.parametrize("package", [fencedlock, fencedlock.asyncio])
def test_the_types_of_the_sides_of_an_rwlock_can_be_imported(package: Any) -> None:
    rw = package.RWLock("x")
    assert type(rw.read) is package.ReadLock
    assert type(rw.write) is package.WriteLock
