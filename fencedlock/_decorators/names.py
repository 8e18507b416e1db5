"""Makes the name of a lock from a decorator's template and the arguments of a call."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping, MappingView
from collections.abc import Set as AbstractSet
from contextlib import suppress
from string import Formatter
from types import SimpleNamespace
from typing import Any

from fencedlock._decorators.results import name_of_function
from fencedlock.errors import ConfigurationError

_Arguments = dict[str, Any]

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]{6,}\b")
"""How Python shows an address, as in ``<shop.Account object at 0x7f3a5c1d2e90>``."""

_ITEMS = re.compile(r"\{.*[,:] .*\}")
"""How Python shows a dict or a set. The braces in a path or in a hash tag do not match."""

_QUOTED = re.compile(r"'(?:[^'\\]|\\.)*'" r'|"(?:[^"\\]|\\.)*"')
"""How Python shows a string inside a tuple or a dataclass. The string may contain JSON."""

_UNORDERED = (Mapping, MappingView, AbstractSet, SimpleNamespace)
"""The text of these values lists their items in the order of insertion, or of their hashes."""

_PUNCTUATION = re.compile(r"[<{(=]")
"""Each text that is refused has one of these characters, and few names do."""


def raise_if_no_name(name: object, decorator: str) -> None:
    """Raise ConfigurationError if a decorator got something else than the name of a lock."""
    if not isinstance(name, str):
        raise ConfigurationError(
            f"@{decorator} needs the name of a lock, as in @{decorator}('orders/{{id}}')"
        )


def template(name: str, function: Callable[..., object]) -> Callable[..., str]:
    """Return a function that makes the name of a lock from the arguments of a call.

    Raises ConfigurationError if the name has a field that is no parameter of the function. The
    returned function raises it if equal arguments could produce different names.
    """
    with suppress(LookupError, ValueError):
        constant = name.format()
        return lambda *_args, **_kwargs: constant  # needs no signature, which compilers may omit
    try:
        signature = inspect.signature(function)
    except ValueError:
        signature = inspect.Signature()

    bind = _binder(signature)

    def name_of(*args: Any, **kwargs: Any) -> str:
        arguments = bind(args, kwargs)
        filled = name.format_map(arguments)
        if _PUNCTUATION.search(filled):
            _FieldCheck(name).vformat(name, (), arguments)
        return filled

    try:
        name.format(**dict.fromkeys(signature.parameters, _ANYTHING))
    except (LookupError, ValueError) as error:
        raise ConfigurationError(
            f"can't fill in the lock name {name!r}: its braces must have only parameters of "
            f"{name_of_function(function)}{signature}. For a literal brace, write {{{{ or }}}}. "
            "If a compiler hides the parameters, acquire the lock inside the function instead"
        ) from error
    return name_of


def _binder(signature: inspect.Signature) -> Callable[[tuple[Any, ...], _Arguments], _Arguments]:
    """Return a function that finds the argument of each parameter, or raises TypeError."""
    every = signature.parameters
    named = [p for p in every.values() if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
    positional = [p.name for p in named if p.kind is p.POSITIONAL_OR_KEYWORD]
    defaults = {p.name: p.default for p in named if p.default is not p.empty}
    # None rules out the fast path if there is *args, **kwargs or a positional-only parameter.
    names = frozenset(every) if len(named) == len(every) else None

    def bind(args: tuple[Any, ...], kwargs: _Arguments) -> _Arguments:
        # A valid call of an ordinary function is a fast path, because Signature.bind() would add a
        # tenth to the cost of acquiring and releasing the lock.
        given = dict(zip(positional, args, strict=False), **kwargs)
        arguments = defaults | given
        if len(given) == len(args) + len(kwargs) and arguments.keys() == names:
            return arguments
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    return bind


class _FieldCheck(Formatter):
    """Refuses a field whose text can differ between equal calls, which would get different locks.

    The check reads the text, because the object may be inside a tuple or a dataclass, and because
    its class may have given it a suitable text.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def convert_field(self, value: Any, conversion: str | None) -> Any:
        converted = super().convert_field(value, conversion)
        return converted if conversion is None else self._checked(value, converted)

    def format_field(self, value: Any, format_spec: str) -> str:
        return self._checked(value, format(value, format_spec))

    def _checked(self, value: object, text: str) -> str:
        if isinstance(value, str | bytes) or not _PUNCTUATION.search(text):
            return text
        if _ADDRESS.search(text):
            raise ConfigurationError(
                f"can't fill in the lock name {self._name!r} with {text}, because a memory address "
                "is different in each process, so the calls would not exclude each other. Use an "
                "attribute that identifies the object, as in 'accounts/{account.id}'"
            )
        if isinstance(value, _UNORDERED) or _ITEMS.search(_QUOTED.sub("", text)):
            raise ConfigurationError(
                f"can't fill in the lock name {self._name!r} with {text}, because equal dicts and "
                "sets can list their items in different orders, so the calls would not exclude "
                "each other. Name the items that identify the work, as in 'shops/{kwargs[shop]}'"
            )
        return text


class _Anything:
    """Has every attribute and item, so that a template may use those of an argument."""

    def __getattr__(self, name: str) -> _Anything:
        return self

    def __getitem__(self, key: object) -> _Anything:
        return self

    def __format__(self, spec: str) -> str:
        return ""


_ANYTHING = _Anything()
