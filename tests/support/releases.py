"""Makes a release slow, as if it waited behind many other requests."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from fencedlock._core.claims import Hold


@contextmanager
def paused_release(hold: Hold, end: Callable[[], object], *, is_sent: bool) -> Iterator[None]:
    """Call ``end`` in a thread, which waits for the block before or after it sends the release."""
    release = type(hold.bound).release
    barrier = threading.Barrier(2, timeout=120)

    def pause(*arguments: Any) -> object:
        patch.undo()
        response = release(*arguments) if is_sent else None
        barrier.wait()
        barrier.wait()
        return response or release(*arguments)

    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as thread:
        patch.setattr(type(hold.bound), "release", pause)
        ended = thread.submit(end)
        barrier.wait()
        try:
            yield
        finally:
            barrier.wait()
        ended.result()
