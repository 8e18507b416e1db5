"""The quick suite, which plain ``pytest`` runs: each promise once, on real servers.

The suite has to end within two minutes on two cores. Importing all test modules would take half of
that time, so pytest collects only the files that are listed here. ``everyday.py`` chooses among the
cases of each test. A test that is listed by its name runs even if it is marked as slow.
"""

from __future__ import annotations

from pathlib import Path

import pytest

PROMISES = {
    # The guarantees of docs/concepts/guarantees.rst.
    "Mutual exclusion": [
        "contract/test_rlock.py",
        "contract/test_cpython_threading_suite.py",
        "asyncio/test_async_locks.py",
    ],
    "Increasing tokens": ["contract/test_increasing_tokens.py"],
    "No silent loss": [
        "contract/test_increasing_tokens.py::test_a_frozen_holder_knows_when_it_wakes_and_harms_nobody",
        "contract/test_at_risk_callbacks.py::test_a_lock_that_is_released_at_risk_is_safe",
    ],
    "Recovery from crashes": [
        "contract/test_fair_lock.py::test_a_killed_holder_delays_by_its_remaining_lease",
        "contract/test_crash_recovery.py",
    ],
    "Released locks become free": [
        "backends/postgresql/test_unconfirmed_releases.py::test_the_next_grant_confirms_a_release",
        "backends/postgresql/test_unconfirmed_releases.py::test_one_request_confirms_many_releases",
    ],
    "Kept and detached locks end on time": [
        "contract/test_release_with_keep.py",
        "contract/test_detach.py",
    ],
    "Safe retries": ["contract/test_safe_retries.py"],
    "Order of arrival": ["contract/test_fair_lock.py"],
    "Checked transactions finish first (PostgreSQL only)": [
        "fencing/test_postgresql_lock_fence.py"
    ],
    # The features of README.md.
    "Fences": [
        "fencing/test_sqlite.py",
        "fencing/test_postgresql.py",
        "fencing/test_django.py",
        "fencing/test_redis.py",
        "fencing/test_etcd.py",
    ],
    "Semaphores, read-write locks and elections": [
        "contract/test_semaphore.py",
        "contract/test_shared_lock_tokens.py",
        "contract/test_leader_election.py",
        "backends/postgresql/test_shared_lock_rows.py",
    ],
    "Sentinel, Cluster and quorum": [
        "backends/redis/test_sentinel.py::test_a_ready_client_of_the_master_is_watched_too",
        "backends/redis/test_cluster.py::test_every_master_has_locks",
        "backends/redis/test_quorum.py::test_tokens_rise_from_one_majority_to_the_next",
    ],
    "The embedded server": [
        "backends/test_embedded.py::test_a_crashed_server_is_restarted_with_its_data",
    ],
    "Process pools": [
        "environments/test_process_pools.py::test_a_worker_uses_the_namespace_of_its_parent",
    ],
    "Tools": [
        "cli/test_demo.py::test_with_tokens_no_update_is_lost_and_the_stale_write_is_refused",
        "cli/test_commands.py::test_the_command_gets_the_token_and_the_input_and_gives_its_status",
        "cli/test_commands.py::test_an_operator_finds_a_lock_and_breaks_it",
        "integrations/test_metrics.py",
        "testing/test_pytest_plugin.py::test_a_mark_covers_the_set_up_and_teardown_of_its_class",
    ],
    "Drop-in replacements": ["compat/test_drop_ins.py"],
}
"""The files and tests for each promise, relative to ``tests``."""

ENTRIES = {f"tests/{entry}" for entries in PROMISES.values() for entry in entries}
_FILES = {entry.partition("::")[0] for entry in ENTRIES}


def is_selected(config: pytest.Config) -> bool:
    """Return True if the command names no tests, and does not ask for all of them."""
    names_nothing = config.args_source is pytest.Config.ArgsSource.TESTPATHS
    return names_nothing and not config.option.all and not config.option.keyword


def leaves_out(file: Path, config: pytest.Config) -> bool:
    """Return True if this is a test module that the quick suite does not need."""
    is_test_module = file.match("test_*.py")
    return is_test_module and file.relative_to(config.rootpath).as_posix() not in _FILES


def contains(test: str) -> bool:
    """Return True if the suite contains this test, which is a node id without parameters."""
    return test in ENTRIES or test.partition("::")[0] in ENTRIES
