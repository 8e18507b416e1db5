"""Models of the protocols, and an exhaustive search of them. See ``docs/faults.rst``.

The traces use these words:

- ``a``, ``b`` and ``c`` are the contenders. In the model ``batch``, thread 0 belongs to another
  process, and a signal handler can interrupt thread 1.
- A "question" is a request to acquire the lock.
- A "beat" is a keepalive request, by which a waiter shows that it is still alive.
- A contender "is over" when it has given up or released the lock.
- On etcd, ``b: join -> waits`` means that the server executes the join of ``b``, and that the
  response shows its entry as a waiter.
- On PostgreSQL, the "gate" is the advisory lock that a check holds until its transaction ends.
"""
