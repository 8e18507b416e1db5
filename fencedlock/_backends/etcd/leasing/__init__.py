"""The leases of holds and of waiters. Nothing here sends a transaction that changes a lock."""
