"""The locks of redis-py and python-redis-lock with fencing tokens, and bridges to native locks.

Each drop-in is a subclass of the original lock, and the original's key alone says who holds it.
``keys.py`` issues the tokens, and ``bridge.py`` holds a native lock for as long as the key is held.
"""

from fencedlock.compat._clients import client_of

__all__ = ["client_of"]
