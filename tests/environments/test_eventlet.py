"""Locks under eventlet, which OpenStack services use."""

import pytest

from tests.environments.greenlet_tests import GreenletTests


@pytest.mark.slow  # the default run has the same tests with gevent
class TestEventlet(GreenletTests):
    library = "eventlet"
