"""What the tests of claims without a server share."""

LEASE_SECONDS = 6.0
