"""Reports a feature that the backend lacks as soon as the client of a lock is known.

Otherwise a service would start normally, and then fail every request that uses the lock. A lock and
its default client can be created in either order, so whichever is created second does the check.
Until there is a default client, ``FENCEDLOCK_URL`` stands for it.
"""

from __future__ import annotations

import gc
import weakref
from dataclasses import dataclass

from fencedlock._api.client import Client, state_of
from fencedlock._core.capabilities import Feature


@dataclass(frozen=True)
class RequiredFeature:
    """A feature without which a lock or a decorated function cannot be used."""

    feature: Feature
    what: str
    """What error messages call the feature."""
    lock: str
    """The name of the lock, or a decorator's template for it."""

    def check(self, client: Client) -> None:
        """Raise ConfigurationError if the backend of the client lacks the feature."""
        state_of(client).backend.capabilities.require(self.feature, self.what, self.lock)

    def check_later_defaults(self) -> None:
        """Check each new default client, for as long as somebody refers to this object."""
        _of_default_client[id(self)] = self


_of_default_client: weakref.WeakValueDictionary[int, RequiredFeature] = (
    weakref.WeakValueDictionary()
)
"""What the locks without a client of their own require. Single operations need no mutex."""


def check_required_features(client: Client) -> None:
    """Raise ConfigurationError if a lock that follows the default client can't use this client."""
    capabilities = state_of(client).backend.capabilities
    if any(each.feature not in capabilities for each in _declared()):
        gc.collect()  # an unreachable lock in a reference cycle must not cause an error
        for each in _declared():
            each.check(client)


def _declared() -> list[RequiredFeature]:
    # Unlike values(), valuerefs() makes a copy, so other threads can create locks meanwhile.
    return [each for ref in _of_default_client.valuerefs() if (each := ref()) is not None]
