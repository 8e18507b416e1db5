"""Locks under gevent, which some gunicorn and Celery workers use."""

from tests.environments.greenlet_tests import GreenletTests


class TestGevent(GreenletTests):
    library = "gevent"
