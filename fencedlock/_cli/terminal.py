"""Single keys and escape sequences on a POSIX terminal or a Windows console."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

from fencedlock._platform.clock import Deadline
from fencedlock._platform.waits import sleep, wait_in_slices

type ReadKeys = Callable[[float], bytes | None]
"""Waits up to so many seconds, and returns the keys that were pressed, if any.

The result is None if the terminal has been closed.
"""


def _no_keys(seconds: float) -> bytes:
    sleep(seconds)
    return b""


if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes import wintypes

    _ENABLE_VIRTUAL_TERMINAL_PROCESSING = 4
    _KEY_POLL_SECONDS = 0.05

    def enable_escapes(stream: TextIO) -> bool:
        """Return True if the stream is a terminal that now interprets ANSI escape sequences."""
        if not stream.isatty():
            return False
        console = wintypes.HANDLE(msvcrt.get_osfhandle(stream.fileno()))
        mode = wintypes.DWORD()
        kernel = ctypes.windll.kernel32
        if not kernel.GetConsoleMode(console, ctypes.byref(mode)):
            return False
        wanted = mode.value | _ENABLE_VIRTUAL_TERMINAL_PROCESSING
        return bool(kernel.SetConsoleMode(console, wanted))

    @contextmanager
    def keyboard() -> Iterator[ReadKeys]:
        """Yield a function that reads keys without Enter. Without a terminal, it only waits."""
        yield _read_keys if os.isatty(0) and os.isatty(1) else _no_keys

    def _read_keys(seconds: float) -> bytes:
        deadline = Deadline(seconds)
        while not msvcrt.kbhit():
            if not deadline.left():
                return b""
            sleep(min(_KEY_POLL_SECONDS, deadline.left()))
        return msvcrt.getch()

else:
    import select
    import termios
    import tty

    def enable_escapes(stream: TextIO) -> bool:
        """Return True if the stream is a terminal that now interprets ANSI escape sequences."""
        return stream.isatty()

    @contextmanager
    def keyboard() -> Iterator[ReadKeys]:
        """Yield a function that reads keys without Enter. Without a terminal, it only waits."""
        if not (os.isatty(1) and _is_in_foreground()):
            yield _no_keys
            return
        settings = termios.tcgetattr(0)
        try:
            tty.setcbreak(0, termios.TCSANOW)
            yield _read_keys
        finally:
            if _is_in_foreground():
                termios.tcsetattr(0, termios.TCSANOW, settings)

    def _read_keys(seconds: float) -> bytes | None:
        if not _is_in_foreground():
            return _no_keys(seconds)
        tty.setcbreak(0, termios.TCSANOW)  # A shell undoes that while this job is suspended.
        if not wait_in_slices(lambda part: select.select([0], [], [], part)[0], seconds):
            return b""
        return os.read(0, 100) or None

    def _is_in_foreground() -> bool:
        """Return False for a background job, which is suspended if it uses the terminal."""
        with suppress(OSError):  # It is not a terminal, or the terminal has hung up.
            return os.tcgetpgrp(0) == os.getpgrp()
        return False
