"""The optional features that a quorum supports."""

from fencedlock._core.capabilities import Capabilities, Feature

CAPABILITIES: Capabilities = Capabilities(server="a quorum", features=frozenset({Feature.BATCHES}))
