"""Lets tox run the tests on free-threaded Python, and with the C library musl, as on Alpine.

Some packages have no wheels there, and no environment marker tells these systems from the others.
Those packages are left out, and the tests use the servers of the system.
"""

import re
import sysconfig

from packaging.tags import platform_tags
from tox.config.loader.memory import MemoryLoader
from tox.config.sets import EnvConfigSet
from tox.plugin import impl


@impl
def tox_add_env_config(env_conf: EnvConfigSet) -> None:
    """Choose the dependencies of the environments that would install the group ``test``."""
    factor = env_conf.name.partition("-")[0]
    if factor in ("py", "ci", "full"):  # these use the Python that runs tox
        is_free_threaded = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
    elif re.fullmatch(r"(py)?3[\d.]*t?", factor):
        is_free_threaded = factor.endswith("t")
    else:
        return
    if is_free_threaded:
        loader = MemoryLoader(extras=["embedded"], dependency_groups=["test-free-threaded"])
        env_conf.loaders.insert(0, loader)
    elif any(tag.startswith("musllinux") for tag in platform_tags()):
        loader = MemoryLoader(extras=["etcd"], dependency_groups=["test-portable"])
        env_conf.loaders.insert(0, loader)
