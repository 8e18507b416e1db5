"""Limits how many connections a pool opens at the same time.

A request takes microseconds of CPU time, and opening a connection takes milliseconds. With TLS,
redis-py also loads the system's certificates, which takes about 0.1 s. If each caller in a burst
opened its own connection, the handshakes would slow each other down until all of them time out.

The limit must not rise with the time that callers have waited. A process that is short of CPU time
would then start more and more handshakes, and finish none.
"""

from __future__ import annotations

import threading
from itertools import takewhile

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

    Interrupts: reentrant. There is no mutex, because each change is one operation on a dict. An
    entry that an interrupt leaves behind stops counting like that of a stalled handshake.
    """

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._began_at: dict[int, float] = {}

    def begin(self) -> None:
        """Count a handshake for the calling thread, whatever the limit.

        This replaces an earlier handshake of the thread. The thread has either given up on that
        handshake, or is running a signal handler or a finalizer in the middle of it.
        """
        thread = threading.get_ident()
        self.end(thread)
        self._began_at[thread] = now_seconds()

    def try_begin(self) -> bool:
        """Like :meth:`begin`, but return False if there is no room for another handshake."""
        thread = threading.get_ident()
        if not self._has_room_for(thread):
            return False
        # Without the GIL, a whole burst can pass that check at once. The first to be counted wins.
        self.begin()
        if self._has_room_for(thread):
            return True
        self.end(thread)
        return False

    def _has_room_for(self, thread: int) -> bool:
        """Return True if the handshakes that were counted before this thread's leave room."""
        since = now_seconds() - STALLED_SECONDS
        earlier = takewhile(lambda entry: entry[0] != thread, self._began_at.copy().items())
        running = [began_at for _, began_at in earlier if began_at > since]
        return len(running) * ROUND_TRIP_SECONDS <= (self._progress.round_trip_seconds or 0.0)

    def end(self, thread: int) -> None:
        """Stop counting the handshake of this thread. Any thread may call this."""
        self._began_at.pop(thread, None)
