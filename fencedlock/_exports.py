"""Makes public classes and functions report the package from which users import them."""

from __future__ import annotations

import sys
from collections.abc import Iterable


def claim_names(package: str, names: Iterable[str]) -> None:
    """Set ``__module__`` of the objects that a public package imports from private modules.

    Without this, tracebacks and ``repr()`` would show private paths, and a stored pickle would stop
    loading whenever a class moved to another file. The idea is from trio.

    Args:
        package: The ``__name__`` of the public package.
        names: Its ``__all__``.
    """
    classes = []
    for name in names:
        value = getattr(sys.modules[package], name)  # globals() may hold a lazy import instead
        if "._" in getattr(value, "__module__", ""):
            value.__module__ = package
            if isinstance(value, type):
                classes.append(value)
    for cls in classes:
        if _is_private(cls.__bases__[0]):  # FairLock, for example, goes on inheriting from RLock
            _claim_methods(cls)


def _claim_methods(cls: type) -> None:
    """Make ``help()`` list the public methods of private base classes as the class's own."""
    seen = set(vars(cls))
    for base in cls.__mro__[1:]:
        for name, member in vars(base).items():
            if _is_private(base) and name not in seen and not name.startswith("_"):
                setattr(cls, name, member)
            seen.add(name)


def _is_private(cls: type) -> bool:
    return cls.__module__.startswith("fencedlock.") and "._" in cls.__module__
