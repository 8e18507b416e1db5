"""Creates a Redis backend on the embedded server of an ``embedded://`` URL."""

from __future__ import annotations

import os
from urllib.parse import quote

from fencedlock._backends.redis.connect import single_server_backend
from fencedlock._backends.urls import Address, Host
from fencedlock._core.backend import Backend, BackendFactory, BackendSettings
from fencedlock._errors import ConfigurationError


def from_url(address: Address, settings: BackendSettings) -> BackendFactory:
    """Return a function that creates the backend of one client. This does not start the server.

    Raises:
        ConfigurationError: The URL or a setting is invalid, or this system cannot run the server.
    """
    settings.refuse_quarantine()
    if os.name != "posix":
        raise ConfigurationError(
            "embedded:// needs a POSIX system: run a redis-server and use its redis:// URL"
        )
    address.refuse_other_options((), "it takes no options of a server")
    if address.user or address.password or address.hosts != (Host("", None),):
        raise address.error(
            "can name a folder, but no user and no host: write embedded://, or "
            "embedded:///absolute/folder with three slashes"
        )
    settings.refuse_replicas("the embedded server")
    from fencedlock._backends.embedded.server import EmbeddedServer  # imports fcntl, POSIX only

    url = f"embedded://{quote(address.path)}"
    EmbeddedServer(url)  # raises ConfigurationError now instead of at the first use

    def make_backend(client_id: str) -> Backend:
        server = EmbeddedServer(url)  # A forked child must register as a user of its own.
        return single_server_backend(server.client(), settings, client_id, on_close=server.leave)

    return make_backend
