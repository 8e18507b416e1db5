"""The private attributes of pytest that the plugin relies on."""

import pytest

from fencedlock.testing._pytest_internals import definition_of, fixtures_of, parameters_of_test


@pytest.mark.parametrize("number", [1])
def test_the_installed_pytest_has_the_private_attributes(
    number: int, name: str, request: pytest.FixtureRequest
) -> None:
    assert definition_of(request, "name") in fixtures_of(request.node)
    assert definition_of(request, "unused") is None
    assert list(parameters_of_test(request)) == ["number"]


def test_the_error_names_a_missing_pytest_attribute(request: pytest.FixtureRequest) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(request.node, "_fixtureinfo")
        with pytest.raises(pytest.fail.Exception, match=r"needs Function\._fixtureinfo"):
            fixtures_of(request.node)
