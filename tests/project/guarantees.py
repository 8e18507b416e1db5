"""The main tests of each guarantee in ``docs/concepts/guarantees.rst``, in the page's order.

The tests in ``tests/contract`` run on every backend that has the feature. ``test_references.py``
checks that no guarantee is missing here, that these tests exist, and that the smoke tests include
one test of each guarantee on Redis, etcd and PostgreSQL.
"""

TESTS: dict[str, dict[str, list[str]]] = {
    "Mutual exclusion": {
        "tests/contract/test_rlock.py": [
            "test_acquire_excludes_other_owners_until_release",
            "test_counting_under_contention_loses_no_update",
        ],
        "tests/contract/test_safe_retries.py": [
            "test_a_grant_received_after_its_lease_expired_is_not_used",
        ],
        "tests/contract/test_crash_recovery.py": [
            "test_killing_holders_preserves_exclusion_and_token_order",
        ],
    },
    "Increasing tokens": {
        "tests/contract/test_increasing_tokens.py": [
            "test_tokens_increase_across_holds_and_owners",
            "test_tokens_increase_after_expiry",
            "test_tokens_increase_after_force_release",
            "test_tokens_increase_after_the_server_loses_its_data",
        ],
        "tests/backends/redis/test_redis_key_expiry.py": [
            "test_tokens_of_forgotten_names_increase_despite_clock_jumps",
            "test_cluster_tokens_go_down_only_after_a_step_longer_than_the_records_life",
        ],
    },
    "No silent loss": {
        "tests/contract/test_no_silent_loss.py": [
            "test_a_holder_is_told_if_and_only_if_its_lock_was_lost",
            "test_every_public_way_to_hold_has_a_row",
        ],
        "tests/contract/test_lost_locks.py": [
            "test_a_paused_holder_gets_lock_lost_and_cannot_affect_its_successor",
        ],
        "tests/contract/test_repeated_releases.py": [
            "test_later_holders_do_not_hide_a_loss_from_a_repeated_release",
            "test_a_release_that_is_repeated_on_an_empty_server_reports_the_loss",
        ],
        "tests/contract/test_at_risk_callbacks.py": [
            "test_expiry_calls_on_at_risk_then_on_lost_but_not_on_safe",
            "test_taking_a_lock_by_force_calls_on_lost_but_not_on_at_risk",
        ],
        "tests/contract/test_shared_lock_guarantees.py": [
            "test_a_lost_lock_is_reported_to_the_holder_and_its_successor",
        ],
        "tests/runtime/upkeep/test_thread_and_process_exit.py": [
            "test_an_exit_in_a_block_whose_lock_was_lost_does_not_report_success",
        ],
        "tests/backends/redis/test_quorum.py": [
            "test_a_newly_won_server_does_not_undo_a_forced_release",
            "test_a_late_grant_does_not_undo_a_forced_release",
        ],
        "tests/fencing/test_lock_lost_after_check.py": [
            "test_a_loss_after_a_checked_write_is_raised",
            "test_a_loss_inside_a_checked_transaction_is_raised",
        ],
    },
    "Running code keeps its lock": {
        "tests/contract/test_holds_in_use.py": [
            "test_a_holder_keeps_its_lock_until_it_releases_it",
            "test_a_holder_keeps_its_lock_if_its_own_thread_closes_the_client",
            "test_closing_the_default_client_under_working_threads_causes_no_overlap",
        ],
        "tests/runtime/upkeep/test_garbage_collection.py": [
            "test_a_held_lock_outlives_the_programs_last_reference",
        ],
        "tests/contract/test_abandoned_jobs.py": [
            "test_a_cancelled_task_ends_at_once_and_its_thread_keeps_the_lock",
        ],
        "tests/environments/test_holders_at_exit.py": [
            "test_a_running_holder_keeps_its_lock_until_the_process_is_gone",
            "test_a_multiprocessing_child_renews_while_python_waits_for_its_threads",
            "test_a_lifespan_that_closes_the_client_leaves_a_running_request_its_lock",
        ],
    },
    "Recovery from crashes": {
        "tests/contract/test_fair_lock.py": [
            "test_a_killed_holder_delays_by_its_remaining_lease",
            "test_a_killed_waiter_delays_nobody",
        ],
        "tests/contract/test_crash_recovery.py": [
            "test_a_non_blocking_acquire_takes_over_from_a_killed_holder",
        ],
        "tests/contract/test_lock_delay.py": [
            "test_lock_delay_applies_after_a_crash_but_not_after_a_release",
        ],
    },
    "Released locks become free": {
        "tests/contract/test_release_retries.py": [
            "test_all_releases_during_an_outage_are_retried",
        ],
        "tests/backends/postgresql/test_unconfirmed_releases.py": [
            "test_the_next_grant_confirms_a_release",
            "test_a_release_that_a_crash_has_undone_is_repeated",
            "test_a_repeated_release_does_not_affect_the_next_holder",
        ],
    },
    "Kept and detached locks end on time": {
        "tests/contract/test_release_with_keep.py": [
            "test_nobody_acquires_the_lock_until_keep_expires",
        ],
        "tests/contract/test_detach.py": [
            "test_a_detached_lock_expires_if_never_attached",
        ],
        "tests/backends/etcd/test_expiry_after_elections.py": [
            "test_kept_and_detached_locks_expire_on_time_despite_restarts",
            "test_client_clock_skew_does_not_expire_a_detached_lock",
        ],
    },
    "Safe retries": {
        "tests/contract/test_safe_retries.py": [
            "test_losing_any_request_or_response_leaves_the_lock_consistent",
            "test_a_late_acquire_has_no_effect",
            "test_a_late_release_has_no_effect",
        ],
    },
    "Order of arrival": {
        "tests/contract/test_fair_lock.py": [
            "test_waiters_are_served_in_order",
            "test_fifty_waiters_in_five_processes_are_served_in_the_order_of_the_queue",
        ],
        "tests/contract/test_shared_lock_guarantees.py": [
            "test_waiters_are_served_in_order_with_rising_tokens",
        ],
    },
    "Checked transactions finish first (PostgreSQL only)": {
        "tests/fencing/test_postgresql_lock_fence.py": [
            "test_the_next_holder_waits_for_the_commit_and_reads_the_write",
            "test_a_check_after_the_next_grant_is_refused",
            "test_a_reacquired_token_passes_elsewhere_only_after_the_commit",
            "test_processes_that_stall_lose_no_update",
        ],
    },
}
