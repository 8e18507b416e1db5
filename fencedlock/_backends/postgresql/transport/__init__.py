"""The connections to PostgreSQL, which know nothing of locks. See :mod:`fencedlock._transport`."""
