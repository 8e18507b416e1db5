"""Other meanings of the fixture ``client``, which is otherwise a client of the shared Redis.

To replace that fixture in a file or a folder, import one of these into it.
"""

import pytest


@pytest.fixture(name="client")
def client_of_each_backend(backend, connect):
    return connect(backend.url, ttl=10)


@pytest.fixture(name="client")
def client_with_long_lease(backend, connect):
    """A client of each backend whose leases do not expire during a test."""
    return connect(backend.url, ttl=600)


@pytest.fixture(name="client")
def client_in_memory(connect, name):
    """A client without a server, whose locks belong to this test alone."""
    return connect(f"memory://{name.encode().hex()}")
