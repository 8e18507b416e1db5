"""Overrides the ``client`` fixture, so that the asyncio tests run on every kind of server."""

from tests.support.clients import client_of_each_backend  # noqa: F401
