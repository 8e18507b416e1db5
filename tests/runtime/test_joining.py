"""Reading the frames of other threads is safe, and leaves the garbage collector as it was."""

from __future__ import annotations

import gc
import sys
from concurrent.futures import ThreadPoolExecutor
from types import FrameType

import pytest

from fencedlock._runtime.joining import waiting_for_caller
from fencedlock._runtime.owners import current_owner


@pytest.mark.parametrize("is_enabled", [True, False])
def test_no_garbage_is_collected_while_frames_are_read(
    is_enabled: bool, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    current_frames = sys._current_frames
    was_enabled = []

    def spy() -> dict[int, FrameType]:
        was_enabled.append(gc.isenabled())
        return current_frames()

    monkeypatch.setattr(sys, "_current_frames", spy)
    request.addfinalizer(gc.enable)
    if not is_enabled:
        gc.disable()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(waiting_for_caller, [current_owner()]).result()
    assert was_enabled == [False]
    assert gc.isenabled() == is_enabled
