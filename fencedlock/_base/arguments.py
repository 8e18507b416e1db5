"""Checks of the arguments that all kinds of locks have in common."""

import functools
import math
import operator
import threading
from collections.abc import Callable
from datetime import timedelta
from numbers import Real

from fencedlock._core.validation import in_seconds, refuse_unknown
from fencedlock._token import excerpt
from fencedlock.errors import ConfigurationError

FOR_EVER = math.inf

MAX_CLOCK_SECONDS = 2**63 / 1e9
"""The longest time that CPython can count in nanoseconds.

CPython refuses a longer timeout before it checks anything else about the timeout.
"""


def explaining_arguments[**P](
    *, limit_wait_by: str
) -> Callable[[Callable[P, None]], Callable[P, None]]:
    """Return a decorator for ``__init__`` that explains a wrong call of a public class.

    The error names the class that the user called. For an argument that the locks of other
    libraries have, it says what to write instead.

    Args:
        limit_wait_by: How the users of this class pass a timeout.
    """
    wait = f"to limit a wait, use {limit_wait_by}"
    hold = "to limit how long the lock is held, use max_hold="
    to_client = "pass it to configure() or connect()"
    advice = {
        "timeout": f"{wait}; {hold}",
        "blocking_timeout": wait,
        "blocking": wait,
        "expire": hold,
        "on_at_risk": to_client,
        "on_safe": to_client,
    }

    def decorate(init: Callable[P, None]) -> Callable[P, None]:
        code = init.__code__
        known = code.co_varnames[1 : code.co_argcount + code.co_kwonlyargcount]
        others = "".join(f"the {name}, " for name in code.co_varnames[2 : code.co_argcount])
        options = frozenset(known) - {"name"}

        def check(args: tuple[object, ...], kwargs: dict[str, object]) -> None:
            cls = type(args[0]).__name__
            names_given = (len(args) > 1) + ("name" in kwargs)
            if names_given != 1 or len(args) > code.co_argcount:
                raise TypeError(
                    f"{cls}() takes the name of the lock, {others}and otherwise only keyword "
                    f"arguments: {cls}('orders/42', client=...)"
                )
            refuse_unknown(cls, kwargs, known, advice)

        @functools.wraps(init)
        def check_and_init(*args: P.args, **kwargs: P.kwargs) -> None:
            if len(args) != 2 or (kwargs and not options.issuperset(kwargs)):
                check(args, kwargs)  # the call is not just self, the name and known options
            init(*args, **kwargs)

        return check_and_init

    return decorate


def seconds_to_wait(blocking: bool, timeout: float | timedelta) -> float:
    """Return the seconds that ``acquire`` may wait, which are infinite for a timeout of -1.

    The checks and the texts of their errors are those of ``threading.RLock.acquire``.
    """
    if isinstance(timeout, timedelta):
        timeout = timeout.total_seconds()
        if timeout < 0:  # Only the number -1 means no limit. A timedelta may be computed.
            raise ValueError("timeout value must be a non-negative number")
    elif not isinstance(timeout, float):
        timeout = operator.index(timeout)
    if math.isnan(timeout):
        raise ValueError("Invalid value NaN (not a number)")
    if abs(timeout) > MAX_CLOCK_SECONDS:
        raise OverflowError("timeout value is too large")
    if not blocking and timeout != -1:
        raise ValueError("can't specify a timeout for a non-blocking call")
    if timeout < 0 and timeout != -1:
        raise ValueError("timeout value must be a non-negative number")
    if timeout > threading.TIMEOUT_MAX:
        raise OverflowError("timeout value is too large")
    if not blocking:
        return 0.0
    return FOR_EVER if timeout == -1 else float(timeout)


def lock_timeout(timeout: float | timedelta | None) -> float:
    """Convert the timeout of any other public function to a ``timeout`` for ``Lock.acquire``.

    None, -1 and a time that is too long for ``acquire``, such as infinity, mean no limit, and give
    -1. Any other negative timeout, including a timedelta of -1 s, means one attempt, and gives 0.

    Raises:
        ConfigurationError: The timeout is NaN, a bool, or not a real number or a timedelta.
    """
    if timeout is None:
        return -1
    seconds = in_seconds(timeout)
    # Real comes last because it is slow to check. NaN fails all the comparisons.
    if isinstance(seconds, (int, float, Real)) and not isinstance(seconds, bool):
        if 0 <= seconds <= threading.TIMEOUT_MAX:
            return float(seconds)
        if timeout == -1 or seconds > 0:
            return -1
        if seconds < 0:
            return 0.0
    raise ConfigurationError(
        f"a timeout must be a number of seconds, a timedelta or None, not {excerpt(timeout)}"
    )


def checked_count(what: str, count: int, least: int, most: int) -> int:
    """Return ``count`` as an int, or raise ConfigurationError if it is outside these bounds."""
    if not least <= operator.index(count) <= most:
        raise ConfigurationError(f"{what} must be from {least} to {most}, not {excerpt(count)}")
    return int(count)
