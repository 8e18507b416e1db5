"""The kinds of proxy that monitoring agents, frameworks and applications put around an object."""

from collections.abc import Callable
from typing import Any

from django.utils.functional import SimpleLazyObject
from wrapt import ObjectProxy


class Forwarding:
    """A wrapper of the kind that applications and simple pools define."""

    def __init__(self, inner: object) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


PROXIES: dict[str, Callable[[Any], Any]] = {
    "wrapt": ObjectProxy,
    "lazy": lambda inner: SimpleLazyObject(lambda: inner),
}
"""The wrappers that reveal the class of their object."""

WRAPPERS: dict[str, Callable[[Any], Any]] = {
    **PROXIES,
    "forwarding": Forwarding,
    "several": lambda inner: ObjectProxy(Forwarding(ObjectProxy(inner))),
}
