"""Drop-in replacements for the locks of redis-py and python-redis-lock, with fencing tokens.

A *drop-in* lock is a subclass of the original library's lock. It uses the same Redis key, so
drop-in locks and original locks exclude each other.
"""

__all__: list[str] = []
