"""Locks under eventlet, which OpenStack services use."""

from tests.environments.greenlet_tests import GreenletTests


class TestEventlet(GreenletTests):
    library = "eventlet"
