"""The names that decorators make from arguments are the same in every process."""

import asyncio
import enum
import functools
import inspect
import itertools
import re
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID

import pytest

import fencedlock
from fencedlock import exclusive, limited, requires
from fencedlock._decorators.names import _binder, template
from fencedlock.testing import hold_elsewhere

REFUSAL = r"can't fill in the lock name '.*/\{.*' with .* at 0x.*a memory address"


class Account:
    id = 7

    def charge(self) -> None:
        pass


class WithStr(Account):
    def __str__(self) -> str:
        return "seven"


class WithRepr(Account):
    def __repr__(self) -> str:
        return "<Sensor at 0x48>"


class WithFormat(Account):
    def __format__(self, spec: str) -> str:
        return f"<{spec}>"


class Record(dict[str, int]):
    def __str__(self) -> str:
        return str(self["id"])


@dataclass
class Order:
    account: object


class Key(NamedTuple):
    part: object


class Color(str, enum.Enum):  # noqa: UP042 - unlike a StrEnum, it is formatted as Color.RED
    RED = "red"


class Size(enum.Enum):
    LARGE = 3
    RAW = b"raw"
    BOTH = (Color.RED, 3)


ACCOUNT = Account()


@pytest.fixture
def name() -> str:
    """A name without the id of the test, whose braces would be filled in too."""
    return "templates"


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("{value}", ACCOUNT),
        ("{value!s}", WithFormat()),
        ("{value!r}", WithStr()),
        ("{value!a:.55}", ACCOUNT),
        ("{value.account}", Order(ACCOUNT)),
        ("{value[0]}", [ACCOUNT]),
        ("{value}", (1, [{"key": WithStr()}])),
        ("{value}", Order(ACCOUNT)),
        ("{value}", lambda: None),
        ("{value}", functools.partial(print, ACCOUNT)),
        ("{value}", weakref.ref(ACCOUNT)),
        ("{value}", iter([])),
        ("{value}", asyncio.Lock()),
        ("{value.charge}", ACCOUNT),
        ("{value.lower}", "a string"),
    ],
)
def test_a_memory_address_is_refused(
    client: fencedlock.Client, name: str, field: str, value: object
) -> None:
    @exclusive(f"{name}/{field}", client=client)
    def charge(value: object) -> None:
        raise AssertionError

    with pytest.raises(fencedlock.ConfigurationError, match=REFUSAL):
        charge(value)


@pytest.mark.parametrize("field", ["{value}", "{value!r}"])
@pytest.mark.parametrize(
    "value",
    [
        {},
        {"shop": 7, "day": 3},
        {1, 2},
        frozenset([1, 2]),
        OrderedDict(shop=7),
        {"shop": 7}.keys(),
        {"shop": 7}.values(),
        SimpleNamespace(shop=7),
        (1, [{"shop": 7}]),
        Order({1, 2}),
    ],
    ids=repr,
)
def test_a_value_without_a_fixed_order_is_refused(field: str, value: object) -> None:
    name_of = template(f"jobs/{field}", lambda value: None)
    with pytest.raises(fencedlock.ConfigurationError, match="items in different orders"):
        name_of(value)


@pytest.mark.parametrize(
    "decorate",
    [
        lambda client: exclusive("jobs/{kwargs}", client=client),
        lambda client: limited("jobs/{kwargs}", 2, client=client),
        lambda _: requires("jobs/{kwargs}"),
    ],
    ids=["exclusive", "limited", "requires"],
)
def test_each_decorator_refuses_all_keyword_arguments_as_one_field(
    client: fencedlock.Client, decorate: Callable[[fencedlock.Client], Any]
) -> None:
    job = decorate(client)(lambda **kwargs: None)
    with pytest.raises(fencedlock.ConfigurationError, match=r"as in 'shops/\{kwargs\[shop\]\}'"):
        job(shop=7, day=3)


@pytest.mark.parametrize(
    ("field", "value", "text"),
    [
        ("<{value.id:03}>", ACCOUNT, "<007>"),
        ("<{value}>", WithStr(), "<seven>"),
        ("{value}", (WithRepr(),), "(<Sensor at 0x48>,)"),
        ("{value:short}", WithFormat(), "<short>"),
        ("{value}", int, "<class 'int'>"),
        ("{value!s}", "<object at 0x7f3a5c1d2e90>", "<object at 0x7f3a5c1d2e90>"),
        ("id={value[id]}", {"id": 7, "day": 3}, "id=7"),
        ("id={value}", Record(id=7, day=3), "id=7"),
        ("{value}", ('{"a": 1}', "{b}, {c}"), """('{"a": 1}', '{b}, {c}')"""),
        ("{{{value}}}", 7, "{7}"),
        ("{value}", PurePosixPath("{7F3A}.csv"), "{7F3A}.csv"),
        ("{value}", '{"a": 1, "b": 2}', '{"a": 1, "b": 2}'),
    ],
)
def test_a_value_with_its_own_text_is_accepted(
    client: fencedlock.Client, name: str, field: str, value: object, text: str
) -> None:
    @exclusive(f"{name}/{field}", client=client)
    def charge(value: object, unused: object = ACCOUNT) -> bool:
        return client.inspect(f"{name}/{text}").locked

    assert charge(value)


@pytest.mark.parametrize(("member", "plain"), [(Color.RED, "red"), (Size.LARGE, 3)])
@pytest.mark.parametrize(
    ("field", "wrap"),
    [
        *[(field, lambda value: value) for field in ("{v}", "{v!s}", "{v!r}", "{v!a:>9}", "{v:9}")],
        ("{v.account}", Order),
        ("{v[key]}", lambda value: {"key": value}),
        ("a/{v}", lambda value: ("<A.B: 1>", [value])),
        ("{v}", Key),
        ("{v}", Order),
    ],
)
def test_an_enum_member_counts_as_its_value(
    field: str, wrap: Callable[[object], object], member: enum.Enum, plain: object
) -> None:
    assert template(field, lambda v: None)(wrap(member)) == field.format(v=wrap(plain))


def test_an_enum_member_keeps_its_attributes_and_can_be_a_format_spec() -> None:
    name_of = template("{a.name}/{a.value}/{n:0{b}}/{c}", lambda a, b, c, n: None)
    assert name_of(Color.RED, Size.LARGE, Size.BOTH, 7) == "RED/red/007/('red', 3)"


def test_an_enum_member_and_its_string_exclude_each_other(client: fencedlock.Client) -> None:
    @exclusive("colors/{color}", busy="skip", client=client)
    def paint(color: str) -> bool:
        return True

    with hold_elsewhere("colors/red", client=client):
        assert not paint(Color.RED)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *[(field, b"7") for field in ("{v}", "{v!s}", "{v!r:.1}", "{v!a}", "{v:>9}", "{v!s:{v}}")],
        ("{v}", bytearray(b"7")),
        ("{v}", Size.RAW),
        ("{v.account}", Order(b"7")),
        ("{v[0]}", [b"7"]),
        ("{v}", [b"it's"]),
        ("{v}", ("a", bytearray())),
        ("{v}", Order(b"7")),
    ],
)
def test_bytes_are_refused(field: str, value: object) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="Decode the bytes"):
        template(field, lambda v: None)(value)


@pytest.mark.parametrize("field", ["a/{v}", "{v!r}/{{b}}", "{v!s:>40}", "{v!s:>{width}}{v}"])
@pytest.mark.parametrize(
    "value",
    [
        *("b'7'", "<Color.RED: 'red'>", 7, 7.0, True, None, Decimal("7.50"), UUID(int=7)),
        *(date(2020, 1, 2), PurePosixPath("[plan b's or c's]"), ("club", "b'7'"), [7], Key("b")),
    ],
    ids=repr,
)
def test_other_values_are_formatted_as_python_does(field: str, value: object) -> None:
    assert template(field, lambda v, width: None)(value, 9) == field.format(v=value, width=9)


def test_a_class_of_the_main_module_has_the_same_name_in_a_spawned_worker() -> None:
    name_of = template("{cls}", lambda cls: None)
    classes = [type("Job", (), {"__module__": module}) for module in ("__main__", "__mp_main__")]
    assert set(map(name_of, classes)) == {"<class '__main__.Job'>"}


@pytest.mark.parametrize("decorator", ["exclusive", "limited", "requires"])
def test_each_decorator_refuses_a_memory_address(
    client: fencedlock.Client, name: str, decorator: str
) -> None:
    decorators: dict[str, Any] = {
        "exclusive": exclusive(name + "/{account}", busy="skip", client=client),
        "limited": limited(name + "/{account}", 2, client=client),
        "requires": requires(name + "/{account}"),
    }

    async def coroutine(account: Account) -> None:
        pass

    def generator(account: Account) -> Iterator[int]:
        yield 1

    decorate = decorators[decorator]
    with pytest.raises(fencedlock.ConfigurationError, match=REFUSAL):
        asyncio.run(decorate(coroutine)(ACCOUNT))
    if decorator != "requires":
        with pytest.raises(fencedlock.ConfigurationError, match=REFUSAL):
            next(decorate(generator)(ACCOUNT))


@pytest.mark.parametrize(
    "function",
    [
        lambda a, b: None,
        lambda a, b="B", *, c="C": None,
        lambda a, *, b: None,
        lambda a="A", /, b="B": None,
        lambda a, *b: None,
        lambda a, **b: None,
    ],
    ids=lambda function: str(inspect.signature(function)),
)
def test_a_template_finds_the_same_arguments_as_the_signature(
    function: Callable[..., None],
) -> None:
    bind = _binder(inspect.signature(function))
    for count, size in itertools.product(range(4), repeat=2):
        for keywords in itertools.combinations("abcd", size):
            args, kwargs = tuple(range(count)), {each: f"{each}=" for each in keywords}
            try:
                bound = inspect.signature(function).bind(*args, **kwargs)
            except TypeError as error:
                with pytest.raises(TypeError, match=re.escape(str(error))):
                    bind(args, kwargs)
            else:
                bound.apply_defaults()
                assert bind(args, kwargs) == bound.arguments
