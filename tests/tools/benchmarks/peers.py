"""The compared libraries that may be missing. Each benchmark selects its locks here."""

from collections.abc import Iterable
from importlib.util import find_spec

MODULES = {"python-redis-lock": "redis_lock", "pottery": "pottery", "etcd3": "etcd3"}
"""The module of each package. The label of a lock contains the name of its package."""


def installed(labels: Iterable[str]) -> list[str]:
    """Return the labels of the locks that can be measured, and print the other labels."""
    missing = [package for package, module in MODULES.items() if find_spec(module) is None]
    found = []
    for label in labels:
        if any(package in label for package in missing):
            print(f"not installed, so not compared: {label}\n", flush=True)
        else:
            found.append(label)
    return found
