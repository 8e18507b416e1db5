"""The django-redis cache class of ``docs/howto/django.rst``."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable

import pytest

from tests.docs.pages import DOCS, named_block
from tests.support.servers import LockServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


@pytest.mark.slow
def test_locks_of_the_django_redis_cache_class_have_fencing_tokens(
    own_server: Callable[..., LockServer],
) -> None:
    code = named_block(DOCS / "howto" / "django.rst", "django-redis-cache")
    code += """
import sys
from django.conf import settings

settings.configure()
with Cache(sys.argv[1], {}).lock("import", timeout=30) as lock:
    assert lock.fencing_token
"""
    subprocess.run([sys.executable, "-c", code, own_server().url], check=True)
