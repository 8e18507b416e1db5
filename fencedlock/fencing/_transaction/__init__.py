"""``fence.transaction()``: acquire, begin, check, commit and release, in one statement.

**A normal end means that the transaction has committed. One of our errors means that it has not.**

- ``statement.py`` has the public method and its context manager.
- ``locks.py`` reads the arguments that name locks and tokens.
- ``life_cycle.py`` takes one statement through its states, in a thread or in a task.
- ``steps.py`` has the SQL between the acquisition and the release.
- ``outcome.py`` tells the web request and the tokens whether the statement has committed.
"""
