"""Drop-in replacements with fencing tokens for the locks of redis-py and python-redis-lock.

Each drop-in is a subclass of the original lock, and the original's key alone determines who holds
the lock. A bridge is a drop-in that also holds a native fencedlock lock for as long as it holds the
key, so that old and new code exclude each other during a migration.
"""

from fencedlock.compat._clients import client_of

__all__ = ["client_of"]
