"""Makes public classes and functions report the package from which users import them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping


def claim_names(package: str, names: Iterable[str], namespace: Mapping[str, object]) -> None:
    """Set ``__module__`` of the objects that a public package imports from private modules.

    Without this, tracebacks and ``repr()`` would show private paths, and a stored pickle would stop
    loading whenever a class moved to another file. The idea is from trio.

    Args:
        package: The ``__name__`` of the public package.
        names: Its ``__all__``.
        namespace: Its ``globals()``.
    """
    for name in names:
        value = namespace[name]
        if "._" in getattr(value, "__module__", ""):
            value.__module__ = package
