"""Tells a signal to ``fencedlock run`` alone from one that its command has received too.

A terminal, timeout(1), systemd and CI runners signal all processes of a job. Passing such a signal
on would deliver it twice, and programs such as Terraform take the second one as an order to skip
their cleanup. A receiver can't tell how a signal was addressed. So a *witness* runs beside the
command: a ``cat`` that waits for input, and that dies of any signal to the whole job. The watchdog
could not be the witness, because ``pkill -f fencedlock`` reaches it but not the command.
"""

from __future__ import annotations

import math
import signal
import subprocess
from collections import deque
from contextlib import suppress
from typing import NamedTuple

from fencedlock._platform.clock import now_seconds

SPREAD_SECONDS = 0.1
"""The time that a sender has to reach the other processes. systemd begins with the first one."""


class Received(NamedTuple):
    """A signal that this process has received."""

    number: int
    was_sent_to_group: bool


class _Pending(NamedTuple):
    number: int
    received_at: float


class Signals:
    """Collects the signals of this process, and finds out to whom each was sent."""

    def __init__(self) -> None:
        self._pending: deque[_Pending] = deque()
        self._witnessed_at: dict[int, float] = {}
        self._witness: subprocess.Popen[bytes] | None = None
        self._start_witness()

    def add(self, number: int) -> None:
        """Record a signal. This is the signal handler."""
        self._pending.append(_Pending(number, now_seconds()))

    def take(self) -> Received | None:
        """Return the oldest signal whose sender has had its time, if there is one."""
        if not self._pending or now_seconds() < self._pending[0].received_at + SPREAD_SECONDS:
            return None
        number, received_at = self._pending.popleft()
        self.close()
        self._start_witness()
        # One death explains all earlier signals of its number: timeout(1) sends two at once.
        return Received(number, received_at <= self._witnessed_at.get(number, -math.inf))

    def close(self) -> None:
        """End the witness by the end of its input, and record the signal that came before that."""
        if self._witness is not None:
            self._witness.send_signal(signal.SIGCONT)  # it may have been suspended with the job
            self._witness.communicate()
            if self._witness.returncode < 0:
                self._witnessed_at[-self._witness.returncode] = now_seconds()
            self._witness = None

    def _start_witness(self) -> None:
        with suppress(OSError):  # without a shell, each signal is passed on
            self._witness = subprocess.Popen(
                ["/bin/sh", "-c", "ulimit -c 0; PATH=$PATH:/bin:/usr/bin exec cat"],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
