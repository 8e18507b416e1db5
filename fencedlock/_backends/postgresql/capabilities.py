"""The optional features that PostgreSQL supports."""

from fencedlock._core.capabilities import Capabilities, Feature

CAPABILITIES: Capabilities = Capabilities(
    server="PostgreSQL",
    # No batches: only a grant by the server waits for the transactions that have passed a check.
    features=frozenset(Feature) - {Feature.BATCHES},
)
