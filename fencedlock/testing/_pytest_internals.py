"""The only place that uses private attributes of pytest, which has no public API for these needs.

If a release of pytest removes one of them, the test fails with a message that names it. Carrying on
without it could let two workers use the same resource.
"""

from collections.abc import Collection
from typing import Any

import pytest


def fixtures_of(item: pytest.Item) -> list[pytest.FixtureDef[object]]:
    """Return the definitions of all fixtures that a test uses. An override follows its original."""
    if not (isinstance(item, pytest.Function) or hasattr(item, "_fixtureinfo")):
        return []  # an item of another plugin, such as a linter
    by_name = _private(item, "_fixtureinfo").name2fixturedefs
    return [fixture for definitions in by_name.values() for fixture in definitions]


def fixtures_set_up_for(item: pytest.Item) -> list[pytest.FixtureDef[object]]:
    """Return the definitions of the fixtures that a running test has got, in whatever way."""
    if not (isinstance(item, pytest.Function) or hasattr(item, "_request")):
        return []  # an item of another plugin, such as a linter
    request = _private(item, "_request")  # False once the test has ended
    return list(_private(request, "_fixture_defs").values()) if request else []


def requesting_test(request: pytest.FixtureRequest) -> pytest.Item:
    """Return the test for which a fixture of any scope is being set up."""
    item: pytest.Item = _private(request, "_pyfuncitem")
    return item


def definition_of(request: pytest.FixtureRequest, name: str) -> pytest.FixtureDef[object] | None:
    """Return the definition of a fixture that has been set up for this request, if there is one."""
    fixture: pytest.FixtureDef[object] | None = _private(request, "_fixture_defs").get(name)
    return fixture


def parameters_of_test(request: pytest.FixtureRequest) -> Collection[str]:
    """Return the names by which the requesting test is parametrized."""
    callspec = getattr(requesting_test(request), "callspec", None)
    return () if callspec is None else list(callspec.params)


def tear_down(request: pytest.FixtureRequest) -> None:
    """End the requesting fixture early, so that the next test sets it up again."""
    _private(request, "_fixturedef").finish(request)


def forget_failure(request: pytest.FixtureRequest) -> None:
    """If the setup of the requesting fixture has failed, let the next request set it up again."""
    result = _private(_private(request, "_fixturedef"), "cached_result")
    if result is not None and result[2] is not None:  # the value, a key and the error
        tear_down(request)


def is_run_elsewhere(item: pytest.Item) -> bool:
    """Return True if a plugin has replaced the method that runs the body of this test."""
    return "runtest" in vars(item)


def _private(owner: object, name: str) -> Any:
    if not hasattr(owner, name):
        pytest.fail(
            f"the fencedlock plugin needs {type(owner).__name__}.{name}, which pytest "
            f"{pytest.__version__} does not have: upgrade fencedlock, or use an older pytest",
            pytrace=False,
        )
    return getattr(owner, name)
