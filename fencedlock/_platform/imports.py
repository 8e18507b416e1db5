"""Keeps imports out of lock operations if Python runs with ``-X lazy_imports=all``.

In that mode, a module is imported when its name is first used. That could be in a signal handler,
in the heartbeat, during a fork or at exit, where an import can block or fail. An import filter is
no alternative, because a process has only one, which belongs to the application.
"""

import sys
import types
from collections.abc import Iterator

from fencedlock._platform.interrupts import raise_if_handlers

_CLIENT_LIBRARIES = ("google.protobuf", "grpc", "psycopg", "psycopg_binary", "redis", "valkey")
_PREFIXES = tuple(f"{package}." for package in ("fencedlock", *_CLIENT_LIBRARIES))


def resolve_lazy_imports() -> None:
    """Run the pending imports of the loaded modules that a lock operation may use.

    The application's own imports stay lazy. In Python's default mode, this does nothing.
    """
    if sys.get_lazy_imports() != "all":
        return
    tried: set[str] = set()
    while paths := [path for path in _pending_paths() if path not in tried]:
        tried.update(paths)
        for path in paths:
            _resolve(path)


def _pending_paths() -> Iterator[str]:
    """Yield ``module.name`` for each name in a loaded module that may still be lazy."""
    modules = {path: each for path, each in sys.modules.copy().items() if _may_be_used(path)}
    for path, module in modules.items():
        for name, value in getattr(module, "__dict__", {}).copy().items():
            if type(value) is types.LazyImportType:
                yield f"{path}.{name}"
    # After "import http.client", the submodule stays pending even once "http" has been resolved.
    for path in sorted(sys.lazy_modules):
        if path.rpartition(".")[0] in modules:
            yield path


def _may_be_used(path: str) -> bool:
    return path.partition(".")[0] in sys.stdlib_module_names or f"{path}.".startswith(_PREFIXES)


def _resolve(path: str) -> None:
    module, _, name = path.rpartition(".")
    try:
        getattr(sys.modules[module], name)
    except Exception as error:  # the import fails again if the name is really used
        raise_if_handlers(error)
