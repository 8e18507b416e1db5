"""``bad-application``: the logging and the callbacks of a contender's process block or raise.

Each block is recorded as an operation, so that the rules excuse only the callers and the callbacks
that it has really delayed.
"""

import contextlib
import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from fencedlock._platform.clock import now_seconds
from tests.tools.faults.history import INVOKE, NOTE, OK, History, Recorder

BLOCK_LEASES = 1.5
"""How long each call blocks."""

FILTER, HANDLER, HANDLER_LOCK = "filter", "handler", "handler-lock"


class Misbehavior(NamedTuple):
    """What the application does wrong. All its callbacks do the same as this part of logging."""

    part: str
    blocks: bool
    """False if it raises."""


MISBEHAVIORS = (
    Misbehavior(FILTER, blocks=True),
    Misbehavior(FILTER, blocks=False),
    Misbehavior(HANDLER, blocks=True),
    Misbehavior(HANDLER, blocks=False),
    Misbehavior(HANDLER_LOCK, blocks=True),
)


class ApplicationError(LookupError):
    """Raised like the error of a filter that looks for a request id in a thread that has none."""


class Application(logging.Handler):
    """The log handler, the log filter and the callbacks of one process."""

    def __init__(self, recorder: Recorder, process: str, lease_seconds: float) -> None:
        super().__init__()
        self._recorder = recorder
        self._process = process
        self._block_seconds = BLOCK_LEASES * lease_seconds
        self._pid = os.getpid()
        self._misbehavior = MISBEHAVIORS[0]
        self._until = 0.0
        self._contenders: dict[int, list[str]] = {}
        """The contenders that call the library in each thread. All tasks share one thread."""

    def install(self) -> None:
        """Receive the library's log records."""
        logger = logging.getLogger("fencedlock")
        logger.addFilter(self._filter)
        logger.addHandler(self)

    def runs_here(self, who: str) -> None:
        """Record that this contender calls the library in the current thread."""
        self._contenders.setdefault(threading.get_ident(), []).append(who)

    def misbehave(self, misbehavior: Misbehavior, until: float) -> None:
        """Block or raise in each call that begins before this time."""
        self._misbehavior = misbehavior
        self._until = until
        if misbehavior.part == HANDLER_LOCK:
            threading.Thread(target=self._log_slowly).start()

    def callback(self, kind: str) -> Callable[..., None]:
        """Return a callback whose first argument is a lock."""
        return lambda lock, *_arguments: self.called_back(kind, lock.name)

    def called_back(self, kind: str, lock: str = "") -> None:
        """Do what the application does in a callback of this kind."""
        if self._is_bad():
            self._act(kind, lock)

    def handle(self, _record: logging.LogRecord) -> bool:
        """Take the handler's lock as ``logging.Handler`` does, and record the wait for it."""
        part, blocks = self._misbehavior
        if not self._is_bad() or part == FILTER:
            return True
        if not blocks:
            self._act(part)
        assert self.lock is not None
        with self._recorded_block(part), self.lock:
            if part == HANDLER and self._is_bad():
                time.sleep(self._block_seconds)
        return True

    def _filter(self, _record: logging.LogRecord) -> bool:
        if self._is_bad() and self._misbehavior.part == FILTER:
            self._act(FILTER)
        return True

    def _log_slowly(self) -> None:
        """Hold the handler's lock, like a thread that logs to a server which does not respond."""
        assert self.lock is not None
        with self.lock:
            time.sleep(max(0.0, self._until - now_seconds()) + self._block_seconds)

    def _is_bad(self) -> bool:
        # A forked child has no thread that would release the handler's lock.
        return now_seconds() < self._until and os.getpid() == self._pid

    def _act(self, source: str, lock: str = "") -> None:
        if not self._misbehavior.blocks:
            self._recorder.write(self._who(), NOTE, "raised", lock, **self._about(source))
            raise ApplicationError(f"the application's {source} has failed")
        with self._recorded_block(source, lock):
            time.sleep(self._block_seconds)

    @contextlib.contextmanager
    def _recorded_block(self, source: str, lock: str = "") -> Iterator[None]:
        self._recorder.write(self._who(), INVOKE, "blocked", lock, **self._about(source))
        try:
            yield
        finally:
            self._recorder.write(self._who(), OK, "blocked", lock)

    def _who(self) -> str:
        return f"{self._process}/application{threading.get_ident()}"

    def _about(self, source: str) -> dict[str, object]:
        return {"source": source, "contenders": self._contenders.get(threading.get_ident(), [])}


class Coverage(NamedTuple):
    """How often each part of the application has misbehaved."""

    blocked: Counter[str]
    raised: Counter[str]
    in_contenders: int
    """How many of these calls were made in a contender's own thread, and not in the library's."""

    def line(self) -> str:
        def listed(counts: Counter[str]) -> str:
            return ", ".join(f"{source} {count}" for source, count in sorted(counts.items()))

        return (
            f"{self.blocked.total()} calls blocked ({listed(self.blocked)}), "
            f"{self.raised.total()} raised ({listed(self.raised)}), "
            f"{self.in_contenders} of them in the threads of contenders"
        )


def coverage(history: History) -> Coverage:
    blocked = [each.given for each in history.operations if each.what == "blocked"]
    raised = [each.data for each in history.notes if each.what == "raised"]
    return Coverage(
        blocked=Counter(each["source"] for each in blocked),
        raised=Counter(each["source"] for each in raised),
        in_contenders=sum(bool(each["contenders"]) for each in blocked + raised),
    )
