"""``fencedlock run``: a command that never outlives its lock.

This process holds the lock. A forked *watchdog* runs the command, and kills it with all that it has
started if the deadline of the lease comes, or if this process ends. So neither SIGKILL nor SIGSTOP
of this process lets the command go on beside the next holder.
"""

from __future__ import annotations

import argparse
import errno
import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from fencedlock.client import Client
from fencedlock.clock import now_seconds
from fencedlock.connecting import URL_VARIABLE, connect
from fencedlock.core.checks import checked_keep
from fencedlock.election import Retries, can_pass, label_as_candidate
from fencedlock.errors import (
    AcquireTimeoutError,
    ConfigurationError,
    FencedLockError,
    LockLostError,
)
from fencedlock.multi import MultiLock
from fencedlock.runtime import takeover

LOST, BUSY, FAILED, NOT_EXECUTABLE, NOT_FOUND = 74, 75, 125, 126, 127
"""The first two are from sysexits.h, and the others from env(1)."""

LOOK_SECONDS = 0.05

_PASSED = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36


def run(options: argparse.Namespace) -> int:
    """Run the command under the locks, and return the exit status."""
    ours, theirs = socket.socketpair()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    watchdog = os.fork()  # before there is a thread, or a connection
    if not watchdog:
        try:
            ours.close()
            _watch(theirs, options.program)
        finally:
            os._exit(0)
    theirs.close()
    takeover.deputy_pid = watchdog  # the lock is free when that has ended, and not before
    _handle(_PASSED, lambda number, _frame: sys.exit(128 + number))
    try:
        with connect(options.url, ttl=options.ttl) as client:
            return _hold(client, options, ours)
    except FencedLockError as error:
        is_busy = isinstance(error, AcquireTimeoutError)
        if not is_busy or options.conflict_exit_code:
            print(f"fencedlock: {error}", file=sys.stderr)
        return (
            options.conflict_exit_code
            if is_busy
            else LOST
            if isinstance(error, LockLostError)
            else FAILED
        )
    finally:
        ours.close()
        with suppress(ChildProcessError):
            os.waitpid(watchdog, 0)


def _handle(numbers: tuple[int, ...], handler: Any) -> None:
    for number in numbers:
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, handler)


def _lock(client: Client, name: str, options: argparse.Namespace) -> Any:
    if options.permits is not None:
        return client.Semaphore(name, options.permits).permit()
    if options.side:
        return getattr(client.RWLock(name), options.side)
    lock = client.Lock(name)
    if options.candidate is not None:  # it needs no Term, because --grace is its notice
        label_as_candidate(lock, options.candidate)
    return lock


def _hold(client: Client, options: argparse.Namespace, watchdog: socket.socket) -> int:
    above = os.environ.get("FENCEDLOCK_HELD", "").splitlines()
    held = [f"{client.realm} {name!r}" for name in options.names]
    if any(above.count(each) >= (options.permits or 1) for each in held):
        what = "the lock" if options.permits is None else "all permits"
        raise ConfigurationError(f"a 'fencedlock run' around this one holds {what}: drop one")
    locks, ttl = [_lock(client, name, options) for name in options.names], client._table.ttl
    if ttl < 10 * LOOK_SECONDS:
        raise ConfigurationError(
            "the lease is too short to stop a command in: pass --ttl 0.5 or more"
        )
    if options.at_least:
        locks[0]._refuse_unless_plain("--at-least")
        checked_keep(options.at_least, "--at-least")
    together = MultiLock(locks).within(options.timeout)
    acquire = partial(_acquire, together, locks, options.timeout, ttl)
    if options.candidate is not None and options.timeout == -1:
        _stand_by(acquire, locks[0].name)
    else:
        acquire()
    assert client.recipe is not None
    environment = {
        URL_VARIABLE: client.recipe.url,
        "FENCEDLOCK_NAME": locks[0].name,
        "FENCEDLOCK_TOKEN": " ".join(map(str, together.tokens)),
        "FENCEDLOCK_TOKEN_NUMBER": " ".join(str(token.value) for token in together.tokens),
        "FENCEDLOCK_SLOT": " ".join(str(lock.slot) for lock in locks if hasattr(lock, "slot")),
        "FENCEDLOCK_HELD": "\n".join(above + held),
    }
    keep_until = now_seconds() + options.at_least
    status = _attend(
        watchdog, locks, {"environment": environment, "grace": min(options.grace, ttl / 3)}
    )
    if status is None:
        print("fencedlock: the lease was ending, so the command was stopped", file=sys.stderr)
        return LOST
    for lock in locks:
        lock.release(keep=max(0.0, keep_until - now_seconds()))
    return status


def _acquire(together: MultiLock, locks: list[Any], timeout: float, ttl: float) -> None:
    """Acquire all locks, each with a full lease. Nothing is held after an error."""
    if not together.acquire(timeout=timeout):
        raise together._not_in_time() if locks[1:] else locks[0]._not_in_time(timeout)
    try:
        for lock in locks:
            if lock.remaining() < 0.9 * ttl:  # the first lease of a waiter is short
                lock.renew()
    except FencedLockError:
        with suppress(FencedLockError):
            together.release()
        raise


def _stand_by(acquire: Callable[[], None], name: str) -> None:
    """Campaign through all errors of the server, which would end all candidates at once."""
    retries = Retries(name, lambda text: print(f"fencedlock: {text}", file=sys.stderr))
    while True:
        try:
            return acquire()
        except FencedLockError as error:
            if not (can_pass(error) or isinstance(error, LockLostError)):
                raise
            time.sleep(retries.failed(error))


def _attend(watchdog: socket.socket, locks: list[Any], news: dict[str, Any]) -> int | None:
    """Tell the watchdog of deadlines and signals. Return the status, or None after a loss."""
    signals: list[int] = []
    _handle(_PASSED, lambda number, _frame: signals.append(number))
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    with suppress(OSError):
        while True:
            news["deadline"] = now_seconds() + min(lock.remaining() for lock in locks)
            number = signals.pop(0) if signals else 0
            if not (number in (signal.SIGINT, signal.SIGQUIT) and _has_terminal()):
                news["signal"] = number  # otherwise the terminal has sent it to the command too
            _send(watchdog, news)
            news = {}
            if select.select([watchdog], [], [], LOOK_SECONDS)[0]:
                status: int | None = _receive(watchdog)["status"]
                return status
    while _reap({}):  # the watchdog was killed, so its processes are ours now
        _signal_all(signal.SIGKILL)
    return 128 + signal.SIGKILL


def _has_terminal() -> bool:
    """Return True if this process is in the foreground of a terminal."""
    with suppress(OSError), Path("/dev/tty").open("rb") as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def _send(other: socket.socket, message: dict[str, Any]) -> None:
    other.sendall(json.dumps(message).encode() + b"\n")


def _receive(other: socket.socket) -> Any:
    with other.makefile("rb", buffering=0) as file:
        line = file.readline()
    if not line.endswith(b"\n"):
        raise ConnectionResetError
    return json.loads(line)


# --- the watchdog


def _watch(holder: socket.socket, program: list[str]) -> None:
    _handle(
        (*_PASSED, signal.SIGCHLD, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU), lambda *_: None
    )
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # orphans of the command become our children
    news, status = _receive(holder), None
    try:
        if now_seconds() < news["deadline"] - news["grace"]:
            child = _start(program, os.environ | news["environment"])
            status = _supervise(holder, child.pid, news["deadline"], news["grace"])
    except OSError as error:
        print(f"fencedlock: can't run {program[0]!r}: {error.strerror}", file=sys.stderr)
        status = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
    _send(holder, {"status": status})
    while holder.recv(4096):  # until the lock is released
        pass


def _start(program: list[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
    try:
        return subprocess.Popen(  # noqa: S603
            program,
            env=environment,
            close_fds=False,
            preexec_fn=lambda: _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),  # noqa: PLW1509
        )
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    # A script without "#!" is one of the shell, as for flock(1).
    return _start(["/bin/sh", "-c", 'exec "$@"', "sh", *program], environment)


def _supervise(holder: socket.socket, child: int, deadline: float, grace: float) -> int | None:
    """Wait until the command and all its processes have ended. Return None if it was stopped."""
    woken, waker = socket.socketpair()
    waker.setblocking(False)
    signal.set_wakeup_fd(waker.fileno())
    ended: dict[int, int] = {}
    term_at = kill_at = math.inf
    is_lost, has_left, sources = False, False, [woken, holder]
    while _reap(ended):
        ready = select.select(sources, [], [], LOOK_SECONDS / 2)[0]
        if woken in ready:
            woken.recv(4096)
        if holder in ready:
            try:
                news = _receive(holder)
            except OSError:
                news, sources = {"deadline": 0.0}, [woken]
            deadline = news["deadline"]
            if news.get("signal") and child not in ended:
                with suppress(OSError):  # it may be another user's now
                    os.kill(child, news["signal"])
        now, last = now_seconds(), deadline - LOOK_SECONDS
        if child in ended:  # what it has left may still be writing its output
            term_at = min(term_at, now + grace * (ended[child] >= 0))
        if kill_at == math.inf and now >= min(term_at, last - grace):
            kill_at, is_lost = now + grace, child not in ended
            has_left = ended.get(child, -1) >= 0
            _signal_all(signal.SIGTERM, child)
        if now >= min(kill_at, last):
            _signal_all(signal.SIGKILL, child)
    signal.set_wakeup_fd(-1)
    if has_left:
        print("fencedlock: ended the processes that the command had left", file=sys.stderr)
    return None if is_lost else ended[child] if ended[child] >= 0 else 128 - ended[child]


def _reap(ended: dict[int, int]) -> bool:
    """Note the statuses of the children that have ended. Return True if there are others."""
    with suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return True
            ended.setdefault(pid, os.waitstatus_to_exitcode(status))
    return False


def _signal_all(number: int, *known: int) -> None:
    """Send a signal to all descendants of this process. Only Linux tells more than the known."""
    children: dict[int, list[int]] = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, LookupError):
            children.setdefault(int(takeover._status(int(folder.name))[1]), []).append(
                int(folder.name)
            )
    family = children.get(os.getpid(), []) if children else list(known)
    while family:
        pid = family.pop(0)
        family += children.get(pid, [])
        with suppress(OSError):
            os.kill(pid, number)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value), 0, 0, 0)
