"""The connections to Redis, which know nothing of locks. See :mod:`fencedlock._transport`."""
