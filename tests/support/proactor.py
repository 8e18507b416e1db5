"""Imitates the default event loop of Windows, which cannot watch sockets."""

from asyncio.selector_events import BaseSelectorEventLoop
from collections.abc import Callable


def imitate_proactor(patch: Callable[[object, str, object], object] = setattr) -> None:
    """Make the four public methods fail. The loop itself uses private ones."""

    def refuse(*_: object) -> None:
        raise NotImplementedError

    for method in ("add_reader", "remove_reader", "add_writer", "remove_writer"):
        patch(BaseSelectorEventLoop, method, refuse)
