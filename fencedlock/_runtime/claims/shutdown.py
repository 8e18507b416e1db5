"""What becomes of an acquisition if its client is closed, or its process exits."""

import threading

from fencedlock._platform.clock import now_seconds
from fencedlock._platform.threads import is_service_thread
from fencedlock._runtime.callers.owners import current_owner
from fencedlock._runtime.state.callbacks import is_callback_thread
from fencedlock._runtime.state.client_state import ClientState, all_states
from fencedlock.errors import AcquireCancelledError


def raise_if_client_closed(state: ClientState, name: str) -> None:
    """Raise AcquireCancelledError if the client was closed during an acquisition."""
    if state.closed:
        raise AcquireCancelledError(
            f"the acquisition of lock {name!r} was cancelled because its client was closed",
            lock=name,
        )


def must_stop_at_exit(name: str) -> bool:
    """Return True in a daemon thread, which must not acquire locks once the process is exiting.

    The interpreter does not wait for such a thread, and an error would only print a traceback, so
    the caller usually stops for good.

    Raises:
        AcquireCancelledError: The thread is one of ours, for which our exit handler waits.
    """
    if not threading.current_thread().daemon:
        return False
    if is_callback_thread() or is_service_thread():
        raise exit_error(name)
    return True


def exit_error(name: str) -> AcquireCancelledError:
    """Return the error for an acquisition that the exit of the process has ended."""
    return AcquireCancelledError(
        f"the acquisition of lock {name!r} was cancelled because the interpreter is shutting down",
        lock=name,
    )


def let_callers_leases_expire() -> None:
    """Stop renewing the holds that the caller can't release, because it stops for good.

    A later exit handler that waits for such a lock would otherwise keep the process alive forever.
    """
    caller = current_owner()
    for state in all_states:
        for hold in state.active_holds():
            if hold.owner is caller or (hold.acquirer is caller and hold.is_in_statement):
                hold.expect_release_by(now_seconds())
