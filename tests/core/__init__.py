"""Unit tests of ``fencedlock._core``, which need no server."""
