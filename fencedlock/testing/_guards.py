"""Keeps other plugins from calling a test's function before the test has its resources.

Some plugins run tests without calling any of pytest's hooks first. The only thing that they all
have to call is the function of the test. So until pytest's protocol begins for a test that needs
resources, the test has a function that refuses to run.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from fencedlock.testing._held import NotHeld


class _Guard(NamedTuple):
    original: Callable[..., Any]
    replacement: Callable[..., Any]


class Guards:
    """The tests that need resources, and whose turn has not come yet."""

    def __init__(self) -> None:
        self._guards: dict[pytest.Item, _Guard | None] = {}
        """The value is None for a test that has no function, such as a doctest."""

    def __contains__(self, item: pytest.Item) -> bool:
        return item in self._guards

    def add(self, item: pytest.Item, refusal: Callable[[], NotHeld]) -> None:
        """Make the test's function raise an error until :meth:`remove` is called."""
        if item in self:
            return
        if not isinstance(item, pytest.Function):
            self._guards[item] = None
            return
        original = item.obj

        @functools.wraps(original)
        def replacement(*args: object, **kwargs: object) -> object:
            if item in self:
                raise refusal()
            return original(*args, **kwargs)  # another plugin has wrapped this function

        self._guards[item] = _Guard(original, replacement)
        item.obj = replacement

    def remove(self, item: pytest.Item) -> None:
        """Give a test its own function back, if it was replaced."""
        guard = self._guards.pop(item, None)
        if guard and isinstance(item, pytest.Function) and item.obj is guard.replacement:
            item.obj = guard.original
