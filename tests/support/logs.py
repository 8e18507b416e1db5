"""Helpers for tests that check the log."""

import logging
from typing import Any

import pytest

from fencedlock._platform import log


class FlushingCapture:
    """Wraps ``caplog``, and first waits for the records that background threads have queued."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self._caplog = caplog

    def __getattr__(self, name: str) -> Any:
        log.flush()
        return getattr(self._caplog, name)


def messages_except_pauses(
    caplog: pytest.LogCaptureFixture, level: int = logging.NOTSET
) -> list[str]:
    """Return the messages of ``level`` or above, without the warning that this process was frozen.

    On a busy machine, any test can be paused for a second, for example by a garbage collection. A
    test that expects an empty log must therefore allow that warning.
    """
    messages = [record.getMessage() for record in caplog.records if record.levelno >= level]
    return [message for message in messages if not message.startswith("no lease could be")]
