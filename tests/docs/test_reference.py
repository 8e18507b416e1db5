"""The reference has every public name, and docstrings describe every argument and result."""

import re

import pytest

from tests.docs.pages import DOCS
from tests.support.public_api import (
    MODULES,
    NEEDS_A_DJANGO_PROJECT,
    public_callables,
    reference_entries,
)

pytestmark = pytest.mark.skipif(
    not DOCS.exists(), reason="the documentation is not here: run the tests of a clone"
)


def listed_arguments(docstring: str) -> set[str]:
    sections = re.findall(r"^(?:Keyword )?Args:\n((?: +.*\n|\n)*)", docstring + "\n", re.MULTILINE)
    return set(re.findall(r"^    \**(\w+):", "".join(sections), re.MULTILINE))


@pytest.mark.parametrize("module", MODULES)
def test_every_public_name_is_on_a_reference_page(module: str) -> None:
    entries = reference_entries()
    assert [name for name in MODULES[module] if f"{module}.{name}" not in entries] == []


@pytest.mark.parametrize("module", sorted(MODULES.keys() - {NEEDS_A_DJANGO_PROJECT}))
def test_every_parameter_is_listed_under_args(module: str) -> None:
    missing = [
        f"{each.name}({parameter})"
        for each in public_callables(module)
        for parameter in each.parameters
        if parameter not in listed_arguments(each.docstring)
    ]
    assert missing == []


@pytest.mark.parametrize("module", sorted(MODULES.keys() - {NEEDS_A_DJANGO_PROJECT}))
def test_every_return_value_is_documented(module: str) -> None:
    missing = [
        each.name
        for each in public_callables(module)
        if each.returns_a_value
        and not re.search(r"^(Returns|Yields):$", each.docstring, re.MULTILINE)
    ]
    assert missing == []
