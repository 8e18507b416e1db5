"""Greenlets of eventlet, which services of OpenStack use."""

import pytest

from tests.environments.greenlet_tests import GreenletTests


@pytest.mark.slow  # every day, the same tests run with gevent
class TestEventlet(GreenletTests):
    library = "eventlet"
