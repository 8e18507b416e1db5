"""Skips on Windows, with the reason, the tests that need something that Windows does not have.

A test is skipped if its source matches a pattern in ``POSIX_ONLY``. That source includes the
fixtures, functions and programs in strings of its own module that it uses. Other tests that cannot
run are listed in ``SKIPPED``. Tests that need a missing server skip themselves, as on any system.
"""

import inspect
import re
from fnmatch import fnmatchcase
from functools import cache
from types import ModuleType

import pytest

FORK = "Windows has no fork()"
SIGNALS = "Windows has no POSIX signals"
TERMINALS = "Windows has no POSIX terminals"
SHELL = "Windows has no POSIX shell"
UNIX_SOCKETS = "Python has no Unix sockets on Windows"
LUA = "Lua formats only integers of 32 bits on Windows, so Redis cannot be simulated"
EMBEDDED = "embedded:// does not work on Windows"
RUN = "the commands run and demo do not work on Windows"
PROC = "only Linux has a /proc"

POSIX_ONLY = {
    RUN: r"\bRUN\b",
    FORK: r"\bos\.fork\(|\bfork_in_\w+\(|get_context\(\"fork",
    SIGNALS: r"\bsignal\.(SIG(ABRT|ALRM|CONT|HUP|KILL|STOP|USR)|alarm|setitimer|pthread_)|killpg\(",
    TERMINALS: r"\bos\.openpty\(",
    SHELL: r'"(/bin/)?sh"',
}
"""For each reason, a regular expression for the source of a test."""

SKIPPED: dict[str, tuple[str, ...]] = {
    FORK: (
        "tests/environments/test_fork_from_c.py",
        "*::test_a_forked_child_does_not_wait_for_the_parents_callbacks",
        "*::test_reinit_unlocks_the_mutex_*",
        "*::test_the_import_names_a_method_that_rlock_has_lost?_at_fork_reinit]",
        "*::test_no_interrupt_of_the_reset_after_a_fork_*",
    ),
    SIGNALS: (
        "tests/faults/test_fault_injection.py",
        "tests/faults/test_planted_bugs.py",
        "tests/runtime/test_stress.py",
    ),
    UNIX_SOCKETS: ("*[[]*unix*]", "*::test_a_missing_socket_*"),
    LUA: (
        "tests/simulation/test_redis_store.py",
        "tests/simulation/test_simulation.py::*[[]*redis*]",
        "tests/backends/redis/test_redis_key_expiry.py::*clock*",
    ),
    EMBEDDED: (
        "tests/backends/test_embedded*.py",
        "*[[]*embedded*]",
        "*::test_the_embedded_*",
        "*::test_the_code_blocks_of_a_page_run*",
        "tests/docs/test_examples.py",
    ),
    RUN: (
        "tests/cli/test_demo.py",
        "*::test_cli_commands_report_*[[]demo]",
        "*::test_cli_commands_report_*[[]run *",
    ),
    PROC: (
        "tests/contract/test_crash_recovery.py",
        "tests/testing/test_one_of.py::*killed*",
        "*::test_a_killed_holder_or_waiter_does_not_leak_permits*-holder]",
    ),
}
"""For each reason, shell patterns for test ids. A file that matches is not even imported."""


@pytest.hookimpl(tryfirst=True)
def pytest_make_collect_report(collector: pytest.Collector) -> pytest.CollectReport | None:
    reason = _reason_by_id(collector.nodeid)
    if reason is None:
        return None
    return pytest.CollectReport(collector.nodeid, "skipped", (collector.nodeid, 1, reason), [])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Function) -> None:
    reason = _reason_by_id(item.nodeid) or _reason_by_source(item)
    if reason is not None:
        pytest.skip(reason)


def _reason_by_id(nodeid: str) -> str | None:
    for reason, patterns in SKIPPED.items():
        if any(fnmatchcase(nodeid, pattern) for pattern in patterns):
            return reason
    return None


def _reason_by_source(test: pytest.Function) -> str | None:
    sources = [inspect.getsource(test.function)]
    seen: set[str] = set()
    for source in sources:  # The list grows.
        names = set(re.findall(r"\w+", source)) - seen
        seen |= names
        sources.extend(_source_of(test.module, name) for name in names & vars(test.module).keys())
    text = "\n".join(sources)
    return next((why for why, pattern in POSIX_ONLY.items() if re.search(pattern, text)), None)


@cache
def _source_of(module: ModuleType, name: str) -> str:
    """Return the text of a string, function or fixture that this module defines, otherwise ""."""
    value = vars(module)[name]
    if isinstance(value, str):
        return value
    function = inspect.unwrap(value)
    if inspect.isfunction(function) and function.__module__ == module.__name__:
        return inspect.getsource(function)
    return ""
