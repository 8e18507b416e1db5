"""The settings of a default client, in the form in which a worker receives them from its parent.

Starting a worker must never fail because of fencedlock, since the worker may not use locks at all.
If the settings can't be passed on, the worker gets an error when it first needs them. See
decision 40.

A worker imports the application's modules again, and thereby repeats some of its parent's calls of
``configure()``. Such a call is recognized by its *site*: the top-level statement that led to it.
"""

from __future__ import annotations

import inspect
import os
import pickle
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self

from fencedlock._api.base_client import realm_of
from fencedlock._api.client import Client, Recipe, recipe_if_any
from fencedlock._platform.interrupts import raise_if_handlers
from fencedlock.errors import ConfigurationError

IMPLICIT_SITE = "FENCEDLOCK_URL"
"""Stands for the site of a default client that was created without ``configure()``."""


def cannot_inherit(reason: str) -> ConfigurationError:
    """Return the error for a worker that needs its own call of ``configure()``."""
    return ConfigurationError(
        f"this worker can't inherit the lock settings of its parent, because {reason}: call "
        "fencedlock.configure() in the worker too, for example in the pool's initializer"
    )


class Call(NamedTuple):
    """A call of ``configure()``."""

    site: str
    """The file and the line of the top-level statement, or "" in a thread that has none."""
    is_by_import: bool


def current_call() -> Call:
    """Describe the call of ``configure()`` that this thread is making."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is None:
        return Call("", is_by_import=False)
    site = f"{os.path.normpath(frame.f_code.co_filename)}:{frame.f_lineno}"
    return Call(site, is_by_import=frame.f_globals.get("__name__") != "__main__")


@dataclass(frozen=True)
class ParentSettings:
    """Describes the default client of a process to its workers."""

    realm: str
    site: str
    superseded: frozenset[str]
    """The sites of the parent's other calls, which no longer have an effect."""
    pickled_recipe: bytes = field(default=b"", repr=False)
    obstacle: str = ""
    """The reason why the worker can't use the recipe, if there is one."""

    @classmethod
    def of(cls, client: Client, site: str, all_sites: Iterable[str]) -> Self:
        """Describe the default client of this process, which was configured at ``site``."""
        settings = cls(realm_of(client), site, superseded=frozenset(all_sites) - {site})
        recipe = recipe_if_any(client)
        if recipe is None:
            return replace(settings, obstacle="the parent passed a client object instead of a URL")
        for name, value in recipe.settings.items():
            if callable(value) and not _is_importable(value):
                return replace(settings, obstacle=f"{name} is not a module-level function")
        try:
            return replace(settings, pickled_recipe=pickle.dumps(recipe))
        except Exception as error:
            raise_if_handlers(error)
            return replace(settings, obstacle=f"they can't be pickled ({error})")

    def instead_of(self, client: Client, site: str) -> Self | None:
        """Return the settings to use instead of a client that a worker's import has created.

        Returns None if the worker may keep that client as its default.
        """
        if site in self.superseded:
            return self
        if site == self.site and realm_of(client) != self.realm:
            # Neither client is safe to use. The namespace may be random, or the file may have been
            # edited to get away from the parent's server.
            obstacle = f"{site} now selects another server or namespace than it did in the parent"
            return replace(self, obstacle=obstacle)
        return None

    def recipe(self) -> Recipe:
        """Return the recipe of the parent's client. This imports the modules of its callbacks.

        Raises:
            ConfigurationError: The settings could not be passed on.
        """
        if self.obstacle:
            raise cannot_inherit(self.obstacle)
        try:
            recipe: Recipe = pickle.loads(self.pickled_recipe)  # noqa: S301 - from our own parent
        except (AttributeError, ImportError) as error:
            raise cannot_inherit(f"it can't import one of their functions ({error})") from error
        return recipe


def _is_importable(function: object) -> bool:
    """Return False for a lambda, a nested function, or a callable that has state.

    A pickled method would act on a copy of its object, which the worker's own code never sees.
    """
    module = sys.modules.get(getattr(function, "__module__", ""))
    return getattr(module, getattr(function, "__qualname__", ""), None) is function
