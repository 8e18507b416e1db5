"""Limits how many connections a pool opens at the same time.

A request takes microseconds of CPU time, and opening a connection takes milliseconds. With TLS,
redis-py also loads the system's certificates, which takes about 0.1 s. If each caller in a burst
opened its own connection, the handshakes would slow each other down until all of them time out.

The limit must not rise with the time that callers have waited. A process that is short of CPU time
would then start more and more handshakes, and finish none.
"""

from __future__ import annotations

import threading

from fencedlock._backends.progress import Progress
from fencedlock._platform.clock import now_seconds

ROUND_TRIP_SECONDS = 0.01
"""One more handshake is allowed for each multiple of this time in a round trip to the server.

A handshake with a distant server mostly waits, and each connection serves few requests per second.
"""

STALLED_SECONDS = 0.5
"""The age at which a handshake no longer counts, because it may hang."""


class Handshakes:
    """The handshakes that are running, by the thread that has asked for the connection.

    Threads that check the limit at the same moment may exceed it.

    Interrupts: reentrant. There is no mutex, because each change is one operation on a dict. An
    entry that an interrupt leaves behind stops counting like that of a stalled handshake.
    """

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._began_at: dict[int, float] = {}

    def has_room(self) -> bool:
        """Return True if the calling thread may begin a handshake.

        Its own handshake does not count, because the thread has either given up on that handshake,
        or is running a signal handler or a finalizer in the middle of it.
        """
        others = self._began_at.copy()
        others.pop(threading.get_ident(), None)
        since = now_seconds() - STALLED_SECONDS
        running = [began_at for began_at in others.values() if began_at > since]
        return len(running) * ROUND_TRIP_SECONDS <= (self._progress.round_trip_seconds or 0.0)

    def begin(self) -> int:
        """Count a handshake for the calling thread. Return the argument for :meth:`end`."""
        thread = threading.get_ident()
        self._began_at[thread] = now_seconds()
        return thread

    def end(self, thread: int) -> None:
        """Stop counting a handshake. Any thread may call this."""
        self._began_at.pop(thread, None)
