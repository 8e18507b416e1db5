"""Sphinx's settings."""

import sys
from pathlib import Path

import fencedlock

sys.path.insert(0, str(Path(__file__).parent))


project = "fencedlock"
author = "The fencedlock developers"
project_copyright = author
release = version = fencedlock.__version__
extensions = [
    "sphinx.ext.autodoc",
    "sphinx.ext.doctest",
    "sphinx.ext.napoleon",
    "myst_parser",
    "sphinx_argparse_cli",
    "sphinx_copybutton",
    "from_code",
    "public_api",
]
html_theme = "furo"
copybutton_exclude = ".linenos, .gp, .go"  # Leave out the prompts and the output of examples.
autodoc_member_order = "bysource"
autodoc_typehints = "signature"
autoclass_content = "both"
exclude_patterns = ["_build", "examples"]
nitpicky = False

python_maximum_signature_line_length = 72  # longer signatures get one parameter per line
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

# The examples in docstrings may assign to `client`, so the cleanup uses another name.
doctest_global_setup = """
import tempfile, fencedlock, redis
folder = tempfile.mkdtemp(prefix="fl")
client = embedded_client = fencedlock.configure(f"embedded://{folder}", ttl=10)
client.ping()  # starts the server
r = redis.Redis(unix_socket_path=f"{folder}/redis.sock")  # for RedisFence and the drop-in locks
"""
doctest_global_cleanup = """
embedded_client.close()
import fcntl, shutil
with open(folder + "/server.lock", "a") as alive:
    fcntl.flock(alive, fcntl.LOCK_EX)  # the server's guardian has it until both have ended
shutil.rmtree(folder)
"""
