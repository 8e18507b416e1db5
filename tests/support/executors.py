"""A thread pool for tests whose threads stand for unrelated parts of a program."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from functools import partial
from typing import Any, TypeVar

_T = TypeVar("_T")


class UnrelatedThreads(ThreadPoolExecutor):
    """Its threads inherit no context variables, not even on free-threaded Python."""

    def submit(self, call: Callable[..., _T], /, *args: Any, **kwargs: Any) -> Future[_T]:
        return Context().run(super().submit, partial(call, *args, **kwargs))
