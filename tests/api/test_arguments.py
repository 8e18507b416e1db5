"""The signatures of the public classes, and the error messages for invalid calls."""

import inspect
from collections.abc import Callable
from typing import Any, get_type_hints

import pytest

import fencedlock
import fencedlock.asyncio
from tests.support.servers import RedisServer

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
def test_type_errors_of_client_factory_methods_name_the_class(name: str) -> None:
    with fencedlock.connect("memory://") as client, pytest.raises(TypeError, match=f"^{name}"):
        getattr(fencedlock, name)("x", timeout=3, client=client)


@every_class
def test_the_signature_lists_every_argument(cls: Any) -> None:
    parameters = inspect.signature(cls).parameters
    common = {"name", "client", "ttl", "max_hold", "on_lost", "raise_on_release_error"}
    assert parameters.keys() - {"value"} == common | {
        "candidate" if "Election" in cls.__name__ else "label"
    }


@every_class
@pytest.mark.parametrize("callback", ["on_at_risk", "on_safe"])
def test_a_client_callback_passed_to_a_lock_is_rejected_with_advice(
    cls: Any, callback: str
) -> None:
    with pytest.raises(TypeError, match=rf"'{callback}'.*pass it to configure\(\) or connect"):
        cls("x", **{callback: print})


@pytest.mark.parametrize("package", [fencedlock, fencedlock.asyncio])
def test_rwlock_acquire_has_the_signature_of_rlock_acquire(package: Any) -> None:
    rw = package.RWLock("x")
    expected = inspect.signature(package.RLock("x").acquire)
    assert inspect.signature(rw.read.acquire) == expected
    assert inspect.signature(rw.write.acquire) == expected


@pytest.mark.parametrize("package", [fencedlock, fencedlock.asyncio])
@pytest.mark.parametrize("name", ["Permit", "Term", "ReadLock", "WriteLock"])
def test_release_of_shared_locks_and_terms_has_no_keep_argument(package: Any, name: str) -> None:
    assert list(inspect.signature(getattr(package, name).release).parameters) == ["self"]


@every_class
def test_the_type_hints_can_be_evaluated_and_accept_a_client(cls: Any) -> None:
    assert issubclass(fencedlock.Client, get_type_hints(cls.__init__)["client"])


@pytest.mark.parametrize("package", [fencedlock, fencedlock.asyncio])
def test_read_lock_and_write_lock_classes_are_exported(package: Any) -> None:
    rw = package.RWLock("x")
    assert type(rw.read) is package.ReadLock
    assert type(rw.write) is package.WriteLock


def test_a_decorator_without_a_lock_name_is_rejected() -> None:
    for decorator in (fencedlock.exclusive, fencedlock.requires):
        with pytest.raises(fencedlock.ConfigurationError, match="needs the name of a lock"):
            decorator(print)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (fencedlock.RLock, r"RLock\(\) takes the name"),
        (lambda: fencedlock.Lock("x", timeout=5), "within.*max_hold"),  # type: ignore[call-arg]
        (fencedlock.Semaphore, r"^Semaphore\(\) takes the name.*the value"),
        (lambda: fencedlock.configure(tll=5), "configure.*mean ttl="),  # type: ignore[call-arg]
    ],
)
def test_a_type_error_suggests_the_correct_call(call: Callable[[], object], words: str) -> None:
    with pytest.raises(TypeError, match=words):
        call()


def test_an_invalid_client_argument_is_rejected_with_advice(server: RedisServer) -> None:
    with server.client() as raw:
        for wrong in (server.url, raw):
            with pytest.raises(
                fencedlock.ConfigurationError, match=r"result of fencedlock\.connect"
            ):
                fencedlock.RLock("x", client=wrong)  # type: ignore[arg-type]
