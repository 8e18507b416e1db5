import pytest

import tests.ordinary.shop  # noqa: F401 - Django must be set up before the tests import its models

pytest.register_assert_rewrite("tests.ordinary.twice")
