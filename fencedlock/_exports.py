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
    for name in names:
        value = getattr(sys.modules[package], name)  # globals() may hold a lazy import instead
        if "._" in getattr(value, "__module__", ""):
            value.__module__ = package
