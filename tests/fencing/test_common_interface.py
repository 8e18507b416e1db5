"""The fence classes share one check() signature, and SQL fences also have create() and ddl()."""

import inspect
from importlib import import_module

import pytest

from fencedlock import fencing

FENCES = {
    "postgresql": "PostgreSQLFence",
    "mysql": "MySQLFence",
    "sqlite": "SQLiteFence",
    "sqlalchemy": "SQLAlchemyFence",
    "django": "DjangoFence",
    "redis": "RedisFence",
    "memory": "MonotonicFence",
}
SQL = {"postgresql", "mysql", "sqlite", "sqlalchemy", "django"}


@pytest.mark.parametrize("module", FENCES)
def test_every_fence_has_the_same_check_signature(module: str) -> None:
    fence = getattr(import_module(f"fencedlock.fencing.{module}"), FENCES[module])
    assert f"fencedlock.fencing.{module}.{FENCES[module]}" in str(fencing.__doc__)
    parameters = list(inspect.signature(fence.check).parameters.values())[1:]
    names = [parameter.name for parameter in parameters]
    assert names[-2:] == ["token", "resource"]
    assert parameters[-1].default is None
    assert len(names) == (2 if module == "memory" else 3)
    if module in SQL:
        assert inspect.signature(fence).parameters["table"].default == "fences"
        assert callable(fence.create)
        assert callable(fence.ddl)
        assert callable(fence.prune)
