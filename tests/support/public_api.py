"""The public modules and callables, as the reference in the manual lists them."""

import ast
import dataclasses
import inspect
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import fencedlock
from tests.docs.pages import DOCS

PACKAGE = Path(fencedlock.__file__).parent

NEEDS_A_DJANGO_PROJECT = "fencedlock.fencing.django.models"

COROUTINE_METHODS = {f"fencedlock.asyncio.Term.{name}" for name in ("send", "throw", "close")}
"""Only the event loop calls these methods."""

DIRECTIVE = re.compile(
    r"^\.\. (?:py:)?(?P<kind>\w+):: (?P<name>[\w.]+)(?P<signature>.*)\n(?P<options>( +.*\n)*)",
    re.MULTILINE,
)


def public_modules() -> dict[str, list[str]]:
    """Return the ``__all__`` of each public module, without importing optional packages."""
    found = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        module = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
        module = module.removesuffix(".__init__")
        if "._" in module:
            continue
        for node in ast.parse(path.read_text("utf-8")).body:
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
                found[module] = ast.literal_eval(node.value)
    return found


MODULES = public_modules()
LISTED = sorted(name for name in MODULES if MODULES[name] and name != NEEDS_A_DJANGO_PROJECT)


def reference_entries() -> dict[str, str]:
    """Return each full name on the reference pages, with the signature that the page gives it."""
    entries = {}
    for page in (DOCS / "reference").glob("*.rst"):
        module = ""
        for found in DIRECTIVE.finditer(page.read_text("utf-8")):
            name = found["name"]
            if found["kind"].endswith("module"):
                module = name
                if members := re.search(r":members:([^:]*)", found["options"]):
                    listed = re.findall(r"\w+", members[1]) or MODULES.get(module, [])
                    entries.update({f"{module}.{each}": "" for each in listed})
            else:
                is_full_name = name.startswith("fencedlock.")
                entries[name if is_full_name else f"{module}.{name}"] = found["signature"]
    # The exceptions have two names each.
    for name in MODULES["fencedlock.errors"]:
        if f"fencedlock.{name}" in entries:
            entries[f"fencedlock.errors.{name}"] = entries[f"fencedlock.{name}"]
    return entries


class PublicCallable(NamedTuple):
    name: str
    docstring: str
    parameters: list[str]
    returns_a_value: bool


def is_ours(function: object) -> bool:
    return inspect.isfunction(function) and function.__module__.startswith("fencedlock")


def described(name: str, function: Callable[..., Any], docstring: str | None) -> PublicCallable:
    signature = inspect.signature(function)
    return PublicCallable(
        name,
        docstring or "",
        [each for each in signature.parameters if each not in ("self", "cls")],
        signature.return_annotation not in (None, "None", "NoReturn", "Never"),
    )


def callables_of_class(name: str, cls: Any, *, users_create_it: bool) -> Iterator[PublicCallable]:
    # The fields of a dataclass have docstrings of their own, and an exception is only caught.
    is_plain_exception = issubclass(cls, BaseException) and "__init__" not in vars(cls)
    needs_args = users_create_it and not (dataclasses.is_dataclass(cls) or is_plain_exception)
    if needs_args and is_ours(cls.__init__):
        docstring = inspect.cleandoc(cls.__doc__ or "")
        yield described(
            name, cls.__init__, f"{docstring}\n{inspect.cleandoc(cls.__init__.__doc__ or '')}"
        )
    for attribute, member in inspect.getmembers_static(cls):
        method = member.__func__ if isinstance(member, (classmethod, staticmethod)) else member
        is_public = not attribute.startswith("_") and f"{name}.{attribute}" not in COROUTINE_METHODS
        if is_public and is_ours(method):
            yield described(f"{name}.{attribute}", method, inspect.getdoc(getattr(cls, attribute)))


def public_callables(module: str) -> Iterator[PublicCallable]:
    imported = pytest.importorskip(module, exc_type=ImportError)
    entries = reference_entries()
    for short_name in MODULES[module]:
        name = f"{module}.{short_name}"
        value = getattr(imported, short_name)
        if inspect.isclass(value):
            # A page hides the constructor of a class by writing ``autoclass:: Name()``.
            yield from callables_of_class(name, value, users_create_it=entries.get(name) != "()")
        elif is_ours(value):
            yield described(name, value, inspect.getdoc(value))
