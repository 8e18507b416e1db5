"""What the tests of claims without a server share."""

from __future__ import annotations

LEASE_SECONDS = 6.0
