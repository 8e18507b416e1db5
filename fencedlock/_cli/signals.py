"""Finds out whether a signal was sent only to ``fencedlock run``, or to its command as well.

Terminals, timeout(1), systemd and CI runners signal all processes of a job. Forwarding such a
signal would deliver it twice, and programs such as Terraform treat a second signal as an order to
skip their cleanup.

A receiver cannot see how a signal was addressed. So a *witness* runs next to the command: a ``cat``
that waits for input, and dies of any signal that is sent to the whole job. The watchdog cannot
serve as the witness, because ``pkill -f fencedlock`` reaches the watchdog but not the command.
"""

import math
import signal
import subprocess
import sys
from collections import deque
from contextlib import suppress
from typing import NamedTuple

from fencedlock._platform.clock import now_seconds

assert sys.platform != "win32"  # The command refuses to start there.

SPREAD_SECONDS = 0.1
"""How long a sender may take to signal the other processes. systemd signals them one by one."""


class Received(NamedTuple):
    """A signal that this process has received."""

    number: int
    was_sent_to_group: bool


class _Pending(NamedTuple):
    number: int
    received_at: float


class Signals:
    """Collects the signals that this process receives, and finds out to whom each was sent."""

    def __init__(self) -> None:
        self._pending: deque[_Pending] = deque()
        self._witnessed_at: dict[int, float] = {}
        self._witness: subprocess.Popen[bytes] | None = None
        self._start_witness()

    def add(self, number: int) -> None:
        """Record a signal. This is the signal handler."""
        self._pending.append(_Pending(number, now_seconds()))

    def take(self) -> Received | None:
        """Return the oldest signal if ``SPREAD_SECONDS`` have passed since it arrived, or None."""
        if not self._pending or now_seconds() < self._pending[0].received_at + SPREAD_SECONDS:
            return None
        number, received_at = self._pending.popleft()
        self.close()
        self._start_witness()
        # One death of the witness covers all earlier signals of that number, because timeout(1)
        # sends two at once.
        return Received(number, received_at <= self._witnessed_at.get(number, -math.inf))

    def close(self) -> None:
        """End the witness by closing its input. If a signal has already killed it, record that."""
        if self._witness is not None:
            self._witness.send_signal(signal.SIGCONT)  # it may have been suspended with the job
            self._witness.communicate()
            if self._witness.returncode < 0:
                self._witnessed_at[-self._witness.returncode] = now_seconds()
            self._witness = None

    def _start_witness(self) -> None:
        with suppress(OSError):  # without a shell there is no witness, so every signal is forwarded
            self._witness = subprocess.Popen(
                ["/bin/sh", "-c", "ulimit -c 0; PATH=$PATH:/bin:/usr/bin exec cat"],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
