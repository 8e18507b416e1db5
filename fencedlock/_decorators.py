"""``@exclusive`` runs a function under a lock. ``@requires`` and ``assert_held`` check for one."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import nullcontext
from datetime import timedelta
from importlib import import_module
from typing import (
    Any,
    Literal,
    ParamSpec,
    Protocol,
    TypedDict,
    TypeGuard,
    TypeVar,
    Unpack,
    overload,
)

from fencedlock._api.arguments import checked_count, seconds_to_wait
from fencedlock._api.base_lock import BaseLock
from fencedlock._api.client import Client
from fencedlock._api.handle import handle_of
from fencedlock._api.locks import FairLock
from fencedlock._api.permits import MAX_VALUE, PermitHandle
from fencedlock._api.required_features import RequiredFeature
from fencedlock._api.semaphore import Permit, Semaphore
from fencedlock._core.capabilities import Feature
from fencedlock._core.checks import checked_keep, in_seconds
from fencedlock._platform.clock import now_seconds
from fencedlock._platform.process import reset_if_forked
from fencedlock._runtime.client_state import holds_named
from fencedlock._runtime.loss import raise_if_lost
from fencedlock._runtime.nesting import enclosing_holds
from fencedlock._runtime.owners import current_owner
from fencedlock._token import FencingToken
from fencedlock.errors import AcquireTimeoutError, ConfigurationError, LockLostError, NotOwnedError

_P = ParamSpec("_P")
_R = TypeVar("_R")

_BUSY = ("wait", "skip", "retry")
_AT_LEAST = "@exclusive(at_least=...)"


class LimitOptions(TypedDict, total=False):
    """The other arguments of :func:`limited`."""

    timeout: float | timedelta | None
    client: Client | None
    ttl: float | timedelta | None
    max_hold: float | timedelta | None


class Options(LimitOptions, total=False):
    """The other arguments of :func:`exclusive`."""

    at_least: float | timedelta


class Skipping(Protocol):
    """A decorator after which a function may return None."""

    @overload
    def __call__(  # type: ignore[overload-overlap,unused-ignore]
        self, function: Callable[_P, Coroutine[Any, Any, _R]], /
    ) -> Callable[_P, Coroutine[Any, Any, _R | None]]: ...

    @overload
    def __call__(self, function: Callable[_P, _R], /) -> Callable[_P, _R | None]: ...


@overload
def exclusive(name: str, *, busy: Literal["skip"], **options: Unpack[Options]) -> Skipping: ...


@overload
def exclusive(
    name: str, *, busy: Literal["wait", "retry"] = "wait", **options: Unpack[Options]
) -> Callable[[Callable[_P, _R]], Callable[_P, _R]]: ...


def exclusive(
    name: str,
    *,
    busy: Literal["wait", "skip", "retry"] = "wait",
    timeout: float | timedelta | None = None,
    at_least: float | timedelta = 0.0,
    client: Client | None = None,
    ttl: float | timedelta | None = None,
    max_hold: float | timedelta | None = None,
) -> Any:
    """Decorate a function so that only one call runs at a time, across all processes and hosts.

    Each call holds a :class:`FairLock` while the function runs. An ``async def`` function uses
    :class:`fencedlock.asyncio.FairLock`. The lock is reentrant, so the function can call itself. To
    get the :term:`fencing token` inside the function, call :func:`assert_held`.

    Losing the :term:`lease` does not interrupt the function. The call raises :class:`LockLostError`
    after the function returns.

    Args:
        name: The name of the lock. A parameter name in braces, as in ``"reports/{day}"``, is
            replaced with that argument of each call.
        busy: What a call does if the lock is still busy when the timeout expires. Defaults to
            ``"wait"``.

            - ``"wait"`` raises :class:`AcquireTimeoutError`. To raise it without waiting, pass
              ``timeout=0``.
            - ``"skip"`` returns None without running the function.
            - ``"retry"`` retries the current Celery task, using the task's retry settings. Outside
              a Celery task, it raises :class:`AcquireTimeoutError`.

        timeout: The maximum time to wait, in seconds or as a ``timedelta``. By default,
            ``busy="wait"`` waits forever and the other modes try once.
        at_least: Keep the lock unavailable for at least this long (seconds or a ``timedelta``) from
            the start of the function, even if the function returns or raises sooner. Use it so that
            a scheduled job runs only once on hosts whose clocks differ slightly. It has no effect
            if the caller already holds the lock. Defaults to 0.
        client: The client of the lock server. Defaults to the default client at the time of each
            call.
        ttl: The length of the lease in seconds or as a ``timedelta``. Defaults to the client's
            ``ttl``, or to ``max_hold`` if that is shorter.
        max_hold: The maximum time to hold the lease, in seconds or as a ``timedelta``. Defaults to
            no limit.

    Returns:
        A decorator for a function, a method or an ``async def`` function.

    Raises:
        ConfigurationError: An argument is invalid, ``name`` refers to a parameter that the function
            does not have, or the function is a generator.
        ConfigurationError: ``at_least`` is used with a quorum of Redis servers. If the client is
            not known yet, the error is :ref:`raised later <quorum-limitations>`.
        ConfigurationError: Raised by a call of the decorated function, if another decorator, below
            this one, hides that the function is a generator or an ``async def`` function. The body
            of such a function would run only after the lock was released.

    Example:
        >>> @fencedlock.exclusive("reports/{day}", busy="skip")
        ... def build_report(day):
        ...     return f"report for {day}"
        >>> build_report("monday")
        'report for monday'
    """
    raise_if_no_name(name, "exclusive")
    at_least_seconds = checked_keep(at_least, "at_least") if at_least else 0.0
    settings: dict[str, Any] = {
        "client": client,
        "ttl": ttl,
        "max_hold": max_hold,
        "at_least_seconds": at_least_seconds,
    }

    def make(name: str, is_async: bool) -> Any:
        return (_task_lock() if is_async else _ThreadLock)(name, **settings)

    if at_least_seconds:
        _declare(RequiredFeature(Feature.KEEP, _AT_LEAST, name), client, make)
    return _decorator(name, make, busy, timeout)


@overload
def limited(
    name: str, value: int, *, busy: Literal["skip"], **options: Unpack[LimitOptions]
) -> Skipping: ...


@overload
def limited(
    name: str,
    value: int,
    *,
    busy: Literal["wait", "retry"] = "wait",
    **options: Unpack[LimitOptions],
) -> Callable[[Callable[_P, _R]], Callable[_P, _R]]: ...


def limited(
    name: str,
    value: int,
    *,
    busy: Literal["wait", "skip", "retry"] = "wait",
    timeout: float | timedelta | None = None,
    client: Client | None = None,
    ttl: float | timedelta | None = None,
    max_hold: float | timedelta | None = None,
) -> Any:
    """Decorate a function so that at most ``value`` calls run at a time, across all hosts.

    Each call holds one :term:`permit` of a :class:`Semaphore` while the function runs.

    A nested call in the same thread or task reuses the permit of the outer call. A nested call in
    another thread or task needs its own permit. This can deadlock: outer calls may hold all the
    permits while each waits for a nested call that needs one more. The calls then wait until
    their ``timeout`` expires, or forever if they have none.

    Args:
        name: The name of the semaphore. A parameter name in braces, as in ``"llm/{customer}"``, is
            replaced with that argument of each call.
        value: The maximum number of concurrent calls.
        busy: What a call does if no permit is free when the timeout expires. The choices are
            ``"wait"`` (the default), ``"skip"`` and ``"retry"``. See :func:`exclusive`.
        timeout: The maximum time to wait, in seconds or as a ``timedelta``. By default,
            ``busy="wait"`` waits forever and the other modes try once.
        client: The client of the lock server. Defaults to the default client at the time of each
            call.
        ttl: The length of the lease in seconds or as a ``timedelta``. Defaults to the client's
            ``ttl``, or to ``max_hold`` if that is shorter.
        max_hold: The maximum time to hold the lease, in seconds or as a ``timedelta``. Defaults to
            no limit.

    Returns:
        A decorator for a function, a method or an ``async def`` function.

    Raises:
        ConfigurationError: An argument is invalid, ``name`` refers to a parameter that the function
            does not have, or the function is a generator.
        ConfigurationError: The client uses a quorum of Redis servers. If the client is not known
            yet, the error is :ref:`raised later <quorum-limitations>`.
        ConfigurationError: Raised by a call of the decorated function, if another decorator, below
            this one, hides that the function is a generator or an ``async def`` function. The body
            of such a function would run only after the permit was released.

    Example:
        >>> @fencedlock.limited("llm/{customer}", 5, timeout=30)
        ... def summarize(customer, text):
        ...     return text[:5]
        >>> summarize("acme", "Hello, world")
        'Hello'
    """
    raise_if_no_name(name, "limited")
    checked_count("value", value, 0, MAX_VALUE)

    def make(name: str, is_async: bool) -> Any:
        cls = import_module("fencedlock.asyncio").Semaphore if is_async else Semaphore
        permit = cls(name, value, client=client, ttl=ttl, max_hold=max_hold).permit()
        handle = handle_of(permit)
        for hold in enclosing_holds(name):
            outer = hold.handle()
            serves_call = isinstance(outer, PermitHandle) and outer.serves_call
            is_callers = serves_call and hold.acquirer is current_owner()
            if is_callers and hold.bound is handle.settings.entry.bound:
                raise_if_lost(handle.settings.state, hold)
                return _SharedPermit()
        handle.serves_call = True
        return permit

    _declare(RequiredFeature(Feature.SHARED_LOCKS, "semaphores", name), client, make)
    return _decorator(name, make, busy, timeout)


def _declare(required: RequiredFeature, client: Client | None, make: Callable[..., object]) -> None:
    """Declare a feature for as long as the decorated function, which refers to ``make``, exists."""
    required.declare(client)
    vars(make)["required"] = required


class _SharedPermit(nullcontext[None]):
    """Takes the place of a permit for a call that runs under the permit of its caller."""

    def within(self, _timeout: float) -> _SharedPermit:
        return self


def _decorator(  # noqa: C901 - it contains both wrappers
    name: str, make: Callable[[str, bool], Any], busy: str, timeout: float | timedelta | None
) -> Any:
    """Return a decorator that runs each call under the handle that ``make`` returns."""
    timeout_seconds = _checked_timeout(busy, timeout)

    def decorate(function: Callable[_P, _R]) -> Callable[_P, _R]:
        if isinstance(function, (staticmethod, classmethod)):
            return type(function)(decorate(function.__func__))
        raise_if_generator(function, "acquire the lock")
        name_of = template(name, function)
        if is_coroutine_function(function):

            @functools.wraps(function)
            async def await_alone(*args: _P.args, **kwargs: _P.kwargs) -> Any:
                lock = make(name_of(*args, **kwargs), True)
                has_begun = False
                try:
                    async with lock if timeout_seconds is None else lock.within(timeout_seconds):
                        has_begun = True
                        _function_begins(lock)
                        return await function(*args, **kwargs)
                except AcquireTimeoutError as error:
                    if has_begun or not _skips(busy, error):
                        raise
                    return None

            return await_alone  # type: ignore[return-value]

        @functools.wraps(function)
        def call_alone(*args: _P.args, **kwargs: _P.kwargs) -> Any:
            lock = make(name_of(*args, **kwargs), False)
            permit = handle_of(lock) if isinstance(lock, Permit) else None
            has_begun = False
            try:
                with lock if timeout_seconds is None else lock.within(timeout_seconds):
                    has_begun = True
                    _function_begins(lock)
                    return _raise_if_unfinished(function, function(*args, **kwargs))
            except AcquireTimeoutError as error:
                if has_begun or not _skips(busy, error):
                    raise
                return None
            finally:
                if permit is not None:  # after an interrupt, the heartbeat is about to release it
                    permit.serves_call = False

        return call_alone

    return decorate


def _skips(busy: str, error: AcquireTimeoutError) -> bool:
    """Return True if a call that did not get the lock returns None. May raise Celery's Retry."""
    task = getattr(sys.modules.get("celery"), "current_task", None) if busy == "retry" else None
    if task:
        raise task.retry(exc=error)
    return busy == "skip"


def _raise_if_unfinished(function: Callable[..., Any], result: Any) -> Any:
    """Return the result of a call, or raise ConfigurationError if the body has not run yet."""
    # What contextlib.contextmanager has made of a generator returns an object that has it.
    body = getattr(result, "gen", None) if type(result).__module__ == "contextlib" else result
    code = getattr(body, "gi_code", None) or getattr(body, "ag_code", None)
    is_own = code is not None and code is getattr(inspect.unwrap(function), "__code__", None)
    if not (is_own or inspect.iscoroutine(body)):
        return result
    if inspect.iscoroutine(body) or inspect.isgenerator(body):
        body.close()
    raise ConfigurationError(
        f"{getattr(function, '__qualname__', function)} returned a generator or coroutine, whose "
        "code would run without the lock. Put @exclusive directly above the def, below any other "
        "decorators"
    )


def _checked_timeout(busy: str, timeout: float | timedelta | None) -> float | None:
    """Return for how many seconds a call waits, None for ever. Raises ConfigurationError."""
    if busy not in _BUSY:
        raise ConfigurationError(
            f"busy must be one of {', '.join(_BUSY)}, not {busy!r}. To get an error at once if "
            "the lock is busy, pass timeout=0 instead"
        )
    if timeout is None:
        return None if busy == "wait" else 0.0
    try:
        seconds_to_wait(True, timeout)
    except (ValueError, OverflowError, TypeError) as error:
        raise ConfigurationError(
            f"timeout must be a number of seconds or a timedelta: {error}"
        ) from error
    return None if timeout == -1 else in_seconds(timeout)


class _Kept(BaseLock):
    """A lock that stays unavailable for ``at_least`` seconds, even if it is released earlier.

    Only the holder sets ``_keep_until``, so the lock itself guards it.
    """

    def __init__(self, name: str, *, at_least_seconds: float = 0.0, **settings: Any) -> None:
        super().__init__(name, **settings)
        if at_least_seconds:
            self._handle.require(Feature.KEEP, _AT_LEAST)
        self._at_least_seconds = at_least_seconds
        self._keep_until = 0.0

    def function_begins(self) -> None:
        """Record the time from which ``at_least`` counts."""
        self._keep_until = now_seconds() + self._at_least_seconds

    def _keep_seconds(self, keep: float | timedelta) -> float | timedelta:
        """Return the ``keep`` for a release that was called with this value."""
        left = self._keep_until - now_seconds()
        return left if left > 0 and self.depth == 1 else keep


def _function_begins(lock: object) -> None:
    if isinstance(lock, _Kept):
        lock.function_begins()


class _ThreadLock(_Kept, FairLock):
    def release(self, *, keep: float | timedelta = 0.0) -> None:
        super().release(keep=self._keep_seconds(keep))


@functools.cache
def _task_lock() -> type[_Kept]:
    """Return the class of the locks of coroutine functions. Few programs have them."""
    from fencedlock.asyncio import FairLock as FairTaskLock
    from fencedlock.asyncio._operations import Release

    class TaskLock(_Kept, FairTaskLock):
        def release(self, *, keep: float | timedelta = 0.0) -> Release:
            return super().release(keep=self._keep_seconds(keep))

    return TaskLock


def assert_held(name: str) -> FencingToken:
    """Check that the caller holds a lock, and return the lock's fencing token.

    This function needs only the lock's name. It searches every client in the process, and does not
    contact the server. The check passes in these cases:

    - The current thread or task holds the lock.
    - The thread that runs the current task's event loop holds the lock.
    - Any :class:`Lock` object in this process holds the lock, because a ``Lock`` does not belong to
      a particular thread.

    Args:
        name: The name of the lock.

    Returns:
        The fencing token of the held lock.

    Raises:
        NotOwnedError: The caller does not hold the lock.
        LockLostError: The caller acquired the lock, but the lease was lost.

    Example:
        >>> with fencedlock.RLock("orders/42") as token:
        ...     fencedlock.assert_held("orders/42") == token
        True
    """
    reset_if_forked()
    owner = current_owner()
    lost: LockLostError | None = None
    holds = holds_named(name)
    # Whoever has lost its own hold must not get the token of another handle.
    own = [each for each in holds if (each[1].acquirer or each[1].owner) is owner]
    for entry, hold in own or [each for each in holds if each[1].permits < 1]:
        is_ours = hold.owner in (owner, owner.thread) or hold.owner.kind == "handle"
        if is_ours and entry.is_callers(hold):
            try:
                raise_if_lost(entry.state, hold)
            except LockLostError as error:
                lost = error  # another client may hold it
            except NotOwnedError:
                pass  # another thread has just released it
            else:
                return hold.fencing_token
    if lost is not None:
        try:
            raise lost
        finally:
            del lost  # avoids a reference cycle through the traceback
    raise NotOwnedError(
        f"this {owner.noun} does not hold lock {name!r}, which this code requires: acquire the "
        "lock first",
        lock=name,
    )


def requires(name: str) -> Callable[[Callable[_P, _R]], Callable[_P, _R]]:
    """Decorate a function that must be called only while the caller holds a lock.

    The decorator does not acquire the lock. It calls :func:`assert_held` before each call of the
    function. For an ``async def`` function, the check runs when the coroutine starts.

    Args:
        name: The name of the lock. A parameter name in braces, as in ``"orders/{order_id}"``, is
            replaced with that argument of each call.

    Returns:
        A decorator for a function, a method or an ``async def`` function.

    Raises:
        ConfigurationError: ``name`` refers to a parameter that the function does not have, or the
            function is a generator.
        NotOwnedError: Raised by a call of the decorated function, if the caller does not hold the
            lock.
        LockLostError: Raised by a call of the decorated function, if the lease was lost.

    Example:
        >>> @fencedlock.requires("orders/{order_id}")
        ... def ship(order_id):
        ...     print("shipped")
        >>> with fencedlock.RLock("orders/42"):
        ...     ship(42)
        shipped
        >>> try:
        ...     ship(42)
        ... except fencedlock.NotOwnedError:
        ...     print("the lock is not held")
        the lock is not held
    """
    raise_if_no_name(name, "requires")

    def decorate(function: Callable[_P, _R]) -> Callable[_P, _R]:
        if isinstance(function, (staticmethod, classmethod)):
            return type(function)(decorate(function.__func__))
        raise_if_generator(function, "call assert_held()")
        name_of = template(name, function)
        if is_coroutine_function(function):

            @functools.wraps(function)
            async def check_and_await(*args: _P.args, **kwargs: _P.kwargs) -> Any:
                assert_held(name_of(*args, **kwargs))
                return await function(*args, **kwargs)

            return check_and_await  # type: ignore[return-value]

        @functools.wraps(function)
        def check_and_call(*args: _P.args, **kwargs: _P.kwargs) -> _R:
            assert_held(name_of(*args, **kwargs))
            return function(*args, **kwargs)

        return check_and_call

    return decorate


def raise_if_no_name(name: object, decorator: str) -> None:
    """Raise ConfigurationError if a decorator got something else than the name of a lock."""
    if not isinstance(name, str):
        raise ConfigurationError(
            f"@{decorator} needs the name of a lock, as in @{decorator}('orders/{{id}}')"
        )


def is_coroutine_function(
    function: Callable[..., object],
) -> TypeGuard[Callable[..., Awaitable[Any]]]:
    """Return True if a call returns a coroutine, also if the function is an object."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - this is not to find out if it is callable
    )


def raise_if_generator(function: Callable[..., object], advice: str) -> None:
    """Raise ConfigurationError, with this advice, if a decorator got a generator function."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigurationError(
            f"{function.__qualname__} is a generator, which this decorator does not support. "
            f"Remove the decorator, and {advice} inside the generator"
        )


def template(name: str, function: Callable[..., object]) -> Callable[..., str]:
    """Return a function that makes the name of a lock from the arguments of a call.

    Raises ConfigurationError if the name has a field that is no parameter of the function.
    """
    signature = inspect.signature(function)

    def name_of(*args: Any, **kwargs: Any) -> str:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return name.format(**bound.arguments)

    try:
        name.format(**dict.fromkeys(signature.parameters, _ANYTHING))
    except (LookupError, ValueError) as error:
        raise ConfigurationError(
            f"can't fill in the lock name {name!r}: its braces must have only parameters of "
            f"{function.__qualname__}{signature}. For a literal brace, write {{{{ or }}}}"
        ) from error
    return name_of


class _Anything:
    """Has every attribute and item, so that a template may use those of an argument."""

    def __getattr__(self, name: str) -> _Anything:
        return self

    def __getitem__(self, key: object) -> _Anything:
        return self

    def __format__(self, spec: str) -> str:
        return ""


_ANYTHING = _Anything()
