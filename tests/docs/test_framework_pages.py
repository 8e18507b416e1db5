"""What the pages on Django, pytest and metrics say beyond what ``test_code_blocks.py`` checks."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from fencedlock.statistics import METRICS
from tests.docs.pages import DOCS, Addresses, named_block, save_files
from tests.support.servers import LockServer

pytestmark = pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here")


@pytest.mark.slow
def test_all_tests_of_the_page_on_testing_pass(tmp_path: Path, short_folder: Path) -> None:
    page = DOCS / "howto" / "testing.rst"
    url = f"embedded://{short_folder}/testing"
    save_files(page, tmp_path, Addresses(embedded=url, redis="", etcd=""))
    _python, *arguments = named_block(page, "run-pytest").split()
    command = [sys.executable, *arguments, f"--fencedlock-url={url}"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "10 passed" in done.stdout


@pytest.mark.slow
def test_the_cache_class_for_django_redis_gives_tokens(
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


def test_the_page_on_metrics_lists_every_metric() -> None:
    text = (DOCS / "howto" / "metrics.rst").read_text("utf-8")
    listed = dict(re.findall(r"^``fencedlock_(\w+)`` \((\w+)\)$", text, re.MULTILINE))
    assert listed == {
        f"{name}_total" if kind == "counter" else name: kind for name, (kind, _) in METRICS.items()
    }
