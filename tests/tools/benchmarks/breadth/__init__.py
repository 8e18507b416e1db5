"""Times each public feature beside a peer or a floor, and prints the worst ratio first.

Usage: python -m tests.tools.benchmarks.breadth [--against OTHER] [PATTERN ...]

A *peer* is another library that does the same job. A *floor* is the same work without fencedlock,
or the least that any implementation needs. Both often promise less than fencedlock, so a ratio says
where to look, and not which is better. A ratio that grows with the input deserves the first look.

One caller does all the work, on local servers. ``busy_service.py`` and ``shared_locks.py`` measure
contention. The SQL servers are those of the fences' tests, and PostgreSQL does not wait for a disk.

To add a feature, write a function in ``locks.py``, ``fences.py`` or ``programs.py``. It also runs
with the other checkout's fencedlock, so it must not import ``tests.support``.
"""
