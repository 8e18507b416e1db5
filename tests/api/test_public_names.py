"""The public names, and the public members of public classes, are those in ``public_names.txt``.

A name without an underscore is a promise to users, so adding one must be a decision. After such a
decision, run ``python -m tests.api.test_public_names > tests/api/public_names.txt``.
"""

import importlib
import inspect
import re
import sys
from annotationlib import Format, get_annotations
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

from tests.support.public_api import LISTED

PINNED = Path(__file__).with_name("public_names.txt")


def attributes_of_instances(cls: type) -> list[str]:
    """Return the attributes that the class's own ``__init__`` sets."""
    init = vars(cls).get("__init__")
    if not inspect.isfunction(init) or init.__code__.co_filename.startswith("<"):
        return []  # there is none, or a dataclass has generated it
    return re.findall(r"self\.(\w+)(?::[^=\n]+)? = ", inspect.getsource(init))


def public_members(cls: type) -> list[str]:
    """Return the members without an underscore, except those that other packages declare.

    A base class can assign to those in our subclass, as redis-py does when it creates a lock.
    """
    ours = [base for base in cls.__mro__ if base.__module__.startswith("fencedlock")]
    names = {name for base in ours for name in [*vars(base), *attributes_of_instances(base)]}
    theirs = {name for base in cls.__mro__ if base not in ours for name in vars(base)}
    return sorted(name for name in names - theirs if not name.startswith("_"))


written_annotations = partial(get_annotations, format=Format.STRING)


def annotation_of(cls: type, name: str) -> str | None:
    """Return the declared type of a property, a field or an attribute that ``__init__`` sets."""
    for base in cls.__mro__:
        member = vars(base).get(name)
        if isinstance(member, property) and member.fget:
            return written_annotations(member.fget).get("return")
        if name in written_annotations(base):
            return written_annotations(base)[name]
        if name in attributes_of_instances(base):
            return written_annotations(vars(base)["__init__"]).get(name)
    return None


def lines_of(module: ModuleType) -> list[str]:
    """Return a line for each public name. The line of a class also has its members."""
    lines = []
    for name in sorted(module.__all__):
        value = getattr(module, name)
        members = public_members(value) if inspect.isclass(value) else []
        lines.append(" ".join([f"{module.__name__}:{name}", *members]))
    return lines


@pytest.mark.parametrize("name", LISTED)
def test_a_module_has_the_pinned_names_and_members(name: str) -> None:
    module = pytest.importorskip(name, exc_type=ImportError)
    lines = PINNED.read_text("utf-8").splitlines()
    assert lines_of(module) == [line for line in lines if line.startswith(f"{name}:")]


@pytest.mark.parametrize("name", LISTED)
def test_an_attribute_called_token_is_a_fencing_token(name: str) -> None:
    module = pytest.importorskip(name, exc_type=ImportError)
    allowed = {
        "token": {"FencingToken", "FencingToken | None"},
        "tokens": {"tuple[FencingToken, ...]"},
    }
    for cls in filter(inspect.isclass, [getattr(module, each) for each in module.__all__]):
        for member in allowed.keys() & public_members(cls):
            assert annotation_of(cls, member) in allowed[member], f"{cls.__name__}.{member}"


def test_every_pinned_module_exists() -> None:
    lines = PINNED.read_text("utf-8").splitlines()
    assert {line.partition(":")[0] for line in lines} == set(LISTED)


@pytest.mark.parametrize("name", ["fencedlock", "fencedlock.asyncio", "fencedlock.statistics"])
def test_inspect_finds_the_source_of_each_public_class_and_function(name: str) -> None:
    package = importlib.import_module(name)
    for each in package.__all__:
        value = getattr(package, each)
        if callable(value):
            assert re.search(rf"^(class|def) {each}\b", inspect.getsource(value), re.MULTILINE)


if __name__ == "__main__":
    for listed in LISTED:
        sys.stdout.writelines(f"{line}\n" for line in lines_of(import_module(listed)))
