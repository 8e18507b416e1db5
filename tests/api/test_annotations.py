"""Python evaluates annotations when they are read, which must fail neither for us nor for users."""

import inspect
import pickle
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

import fencedlock
from tests.support.fixture_types import Connect
from tests.support.public_api import LISTED
from tests.support.servers import RedisServer

if TYPE_CHECKING:
    from decimal import Decimal


def functions_of(value: object) -> Iterator[Any]:
    """Yield a function, or the methods of a class that ``create_autospec`` reads."""
    bases = value.__mro__ if inspect.isclass(value) else ()
    for member in [value, *(each for base in bases for each in vars(base).values())]:
        function = getattr(member, "fget", None) or getattr(member, "__func__", member)
        is_ours = inspect.isfunction(function) and function.__module__.startswith("fencedlock")
        is_written = is_ours and function.__code__.co_filename.endswith(".py")
        if is_written and function.__name__ not in ("__annotate__", "__repr__"):
            yield function


@pytest.mark.parametrize("name", LISTED)
def test_every_public_signature_can_be_read(name: str) -> None:
    module = pytest.importorskip(name, exc_type=ImportError)
    for public in module.__all__:
        for function in functions_of(getattr(module, public)):
            assert inspect.signature(function).return_annotation is not inspect.Signature.empty


def test_a_decorated_function_may_name_a_type_that_is_not_imported(connect: Connect) -> None:
    client = connect("memory://")

    @fencedlock.exclusive("pay/{amount}", client=client)
    @fencedlock.limited("bank/{amount}", 2, client=client)
    @fencedlock.requires("pay/{amount}")
    def pay(amount: Decimal) -> Decimal:
        return amount

    assert pay(5) == 5


class PricedLock(fencedlock.RLock):
    def __init__(self, name: str, price: Decimal | None = None, **options: Any) -> None:
        super().__init__(name, **options)
        self.price = price


def test_a_subclass_may_name_a_type_that_is_not_imported(
    connect: Connect, server: RedisServer, name: str
) -> None:
    lock = PricedLock(name, client=connect(server.url))
    assert pickle.loads(pickle.dumps(lock)).name == name


def test_a_password_function_may_name_a_type_that_is_not_imported(connect: Connect) -> None:
    def password(_price: Decimal) -> str:
        return "sesame"

    with pytest.raises(fencedlock.ConfigurationError, match="must take no arguments"):
        connect("redis://localhost", password=password)
