"""``@limited`` runs a function under a permit of a semaphore."""

from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta
from importlib import import_module
from typing import Any, Literal, Unpack, overload

from fencedlock._base.arguments import checked_count
from fencedlock._base.handle import handle_of
from fencedlock._base.permits import MAX_VALUE
from fencedlock._client.client import Client
from fencedlock._core.capabilities import Feature
from fencedlock._core.validation import checked_flag
from fencedlock._decorators.busy import BusyRule
from fencedlock._decorators.calls import (
    LimitOptions,
    Shape,
    Skipping,
    locking_decorator,
    require_feature,
)
from fencedlock._decorators.names import raise_if_no_name
from fencedlock._sync.semaphore import Semaphore


@overload
def limited(
    name: str, value: int, *, busy: Literal["skip"], **options: Unpack[LimitOptions]
) -> Skipping: ...


@overload
def limited[**P, R](
    name: str,
    value: int,
    *,
    busy: Literal["wait", "retry"] = "wait",
    **options: Unpack[LimitOptions],
) -> Callable[[Callable[P, R]], Callable[P, R]]: ...


def limited(
    name: str,
    value: int,
    *,
    busy: Literal["wait", "skip", "retry"] = "wait",
    timeout: float | timedelta | None = None,
    client: Client | None = None,
    ttl: float | timedelta | None = None,
    max_hold: float | timedelta | None = None,
    raise_on_release_error: bool = True,
    label: str | None = None,
) -> Any:
    """Decorate a function so that at most ``value`` calls run at a time, across all hosts.

    Each call holds one :term:`permit` of a :class:`Semaphore` while the function runs.

    A generator or an asynchronous generator holds its permit from the request for its first item
    until it is exhausted, closed or garbage-collected. See :ref:`streams`.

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
            ``busy="wait"`` waits forever and the other modes try once. See :ref:`timeout-values`.
        client: The client of the lock server. Defaults to the default client at the time of each
            call.
        ttl: The length of the lease in seconds or as a ``timedelta``. Defaults to the client's
            ``ttl``, or to ``max_hold`` if that is shorter.
        max_hold: The maximum time to hold the lease, in seconds or as a ``timedelta``. Defaults to
            no limit.
        raise_on_release_error: If False, a call that has lost its lease logs the loss and returns
            its result. Use this only if a :term:`fence` checks every write. A generator still
            raises :class:`LockLostError` at the request for its next item. Defaults to True.
        label: A text that tells operators what a call is for. It is a template, like ``name``.
            Defaults to the name of the function, or of the management command. See :ref:`labels`.

    Returns:
        A decorator for a function, a method or a generator function, with or without ``async``.

    Raises:
        ConfigurationError: An argument is invalid, or ``name`` refers to a parameter that the
            function does not have. ``ttl`` and ``max_hold`` are not checked until the function
            is called.
        ConfigurationError: The decorator stands above that of a task queue, such as ``@app.task``.
        ConfigurationError: The client uses a quorum of Redis servers. Without ``client=``, each
            call raises the error.
        ConfigurationError: Raised by a call of the decorated function, if an argument has
            :ref:`no stable text <objects-in-names>` for the name, such as bytes or a set.
        ConfigurationError: Raised by a call of the decorated function, if a compiler or a
            decorator below this one hides that the function is a generator or an ``async def``
            function. Its body would run only after the permit was released.
        ConfigurationError: Raised by a call of the decorated function after it has run, if it
            returns a :ref:`lazy result <lazy-results>`, such as an iterator or a streaming
            response.

    Example:
        >>> @fencedlock.limited("llm/{customer}", 5, timeout=30)
        ... def summarize(customer, text):
        ...     return text[:5]
        >>> summarize("acme", "Hello, world")
        'Hello'
    """
    raise_if_no_name(name, "limited")
    checked_count("value", value, 0, MAX_VALUE)
    settings: dict[str, Any] = {
        "client": client,
        "ttl": ttl,
        "max_hold": max_hold,
        "raise_on_release_error": checked_flag("raise_on_release_error", raise_on_release_error),
    }

    def make(name: str, label: str, shape: Shape) -> Any:
        cls = import_module("fencedlock.asyncio").Semaphore if shape.is_async else Semaphore
        permit = cls(name, value, label=label, **settings).permit()
        is_nested_call = not shape.is_generator and handle_of(permit).outer_hold() is not None
        return _SharedPermit() if is_nested_call else permit

    require_feature(client, Feature.SHARED_LOCKS, "semaphores", name)
    return locking_decorator(name, label, make, BusyRule(busy, timeout, has_at_least=False))


class _SharedPermit(nullcontext[None]):
    """Takes the place of a permit for a call that runs under the permit of its caller."""

    def within(self, _timeout: float) -> _SharedPermit:
        return self
