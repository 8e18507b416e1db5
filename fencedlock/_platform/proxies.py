"""Recognizes the objects of other packages, even behind a proxy, without importing the packages.

Monitoring agents hand out proxies in place of connections and clients, and frameworks have lazy
objects. ``type()`` returns the class of the proxy, so it must not be used to recognize them.
"""

import inspect
from typing import Any


def without_proxy(value: Any) -> Any:
    """Return the object behind any proxies that have a ``__wrapped__``, as those of wrapt do."""
    return inspect.unwrap(value)


def class_of(value: object) -> type:
    """Return the class of the object that ``value`` is, or stands for."""
    cls: type = without_proxy(value).__class__  # A lazy object forwards only this attribute.
    return cls


def package_of_class(cls: type) -> str:
    """Return the name of the top-level package that defines a class."""
    return cls.__module__.partition(".")[0]


def is_from(value: object, package: str) -> bool:
    """Return True if the class of an object, or one of its base classes, is from this package."""
    return package in map(package_of_class, class_of(value).__mro__)
