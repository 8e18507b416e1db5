"""Tells the users of the pytest plugin where its URL is set."""

from collections.abc import Iterator
from contextlib import contextmanager

from fencedlock.errors import ConfigurationError


@contextmanager
def naming_the_option() -> Iterator[None]:
    """Add the name of pytest's option to an error about the URL of the lock server."""
    try:
        yield
    except ConfigurationError as error:
        raise ConfigurationError(
            f"{error}. To give pytest another lock server, pass --fencedlock-url=URL"
        ) from None
