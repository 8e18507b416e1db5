"""Backends for lock servers, which implement the protocols of :mod:`fencedlock._core.backend`."""
