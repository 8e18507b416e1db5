"""Each thread is a distinct ``Owner``, whose exit is detected even if its frames stay alive."""

import gc
import threading

from fencedlock._core.claims import Owner
from fencedlock._runtime.callers.owners import this_thread


def test_thread_exit_is_detected_although_a_cycle_keeps_its_frames() -> None:
    owners: list[Owner] = []

    def fail() -> None:
        owner = this_thread.owner
        owners.append(owner)
        try:
            raise ValueError
        except ValueError as error:
            kept = error  # the frame keeps the error, whose traceback keeps the frame  # noqa: F841

    gc.disable()
    try:
        thread = threading.Thread(target=fail)
        thread.start()
        thread.join()
        assert owners[0].alive() is False
    finally:
        gc.enable()


def test_consecutive_threads_have_different_owner_ids() -> None:
    numbers: list[int] = []
    for _ in range(20):
        thread = threading.Thread(target=lambda: numbers.append(this_thread.owner.id))
        thread.start()
        thread.join()
    assert len(set(numbers)) == 20
    assert this_thread.owner is this_thread.owner
    assert this_thread.owner.alive()
