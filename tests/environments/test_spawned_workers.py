"""A worker that was never forked knows that it is a worker.

Only the private ``Process._parent_pid`` shows this. Linux marks the workers of a fork server as
forked.
"""

from tests.support.pool_scripts import Script, script  # noqa: F401

# ruff: noqa: F811 - the fixture is imported


def test_memory_is_refused_in_a_spawned_worker(script: Script) -> None:
    script.variables["FENCEDLOCK_URL"] = "memory://"
    assert "work only within one process" in script.run("spawn", "print(in_worker(attempt))")
