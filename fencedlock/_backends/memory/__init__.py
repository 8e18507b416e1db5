"""The ``memory://`` backend: locks within one process, for testing code that uses locks.

This is the smallest backend, and the one to copy when you write another. Read it in this order:

- ``connect.py`` validates the URL and the settings, and returns a factory for the backend.
- ``backend.py`` implements ``Backend``: the capabilities, and the operations on many locks.
- ``lock.py`` implements ``BoundLock``: the operations on one lock.
- ``loop_calls.py`` implements ``LoopCalls`` for asyncio. A backend whose requests block can use
  ``ThreadCalls`` instead.
- ``diagnose.py`` implements ``Diagnosis`` for ``fencedlock doctor``.
- ``store.py`` takes the place of the server. In another backend, its rules are scripts,
  transactions or SQL statements.

Unlike a backend with a server, this one has leases that never expire, so no thread renews them. A
hold is abandoned when the thread or event loop that owns it ends.
"""
