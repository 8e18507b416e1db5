"""The words with which a shell starts ``fencedlock run``."""

import shlex
import sys
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.programs import ROOT

RUN = f"{shlex.quote(sys.executable)} -m fencedlock run"
Shell = Callable[[str], Any]

WITHOUT_PROC = """
import sys, tests.tools.like_macos.hiding as hiding
hiding.hide()
from fencedlock._cli.main import main
sys.exit(main())
"""
RUN_WITHOUT_PROC = f"env PYTHONPATH={ROOT} {shlex.join([sys.executable, '-c', WITHOUT_PROC])} run"
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc, or hides it")
