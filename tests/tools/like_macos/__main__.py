"""Usage: ``tox run -e like-macos -- [pytest's arguments]``.

This changes the virtual environment in which it runs, so leave it to tox.
"""

import os
import resource
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

LINUX_COMMANDS = {"flock", "ip", "nproc", "setsid", "ss", "taskset", "timeout", "unshare"}
OPEN_FILES = 256
"""The soft limit of a shell on macOS."""

TMPDIR_LENGTH = 60
"""The 56 characters of ``/private/var/folders/…/T``, and the 4 by which Linux allows the path of a
Unix socket to be longer.
"""


def install_hiding() -> None:
    """Make each Python of this environment import ``hiding.py``, whatever its PYTHONPATH is."""
    packages = Path(sysconfig.get_path("purelib"))
    shutil.copy(Path(__file__).with_name("hiding.py"), packages / "hiding_linux.py")
    (packages / "hiding_linux.pth").write_text("import hiding_linux; hiding_linux.hide()\n")


def path_without_linux_commands(folder: Path) -> str:
    """Return a PATH in which each folder that has such a command is replaced by one without it."""
    path = []
    for number, original in enumerate(map(Path, os.get_exec_path())):
        if not any((original / name).exists() for name in LINUX_COMMANDS):
            path.append(str(original))
            continue
        copy = folder / f"bin{number}"
        copy.mkdir()
        for program in original.iterdir():
            if program.name not in LINUX_COMMANDS:
                (copy / program.name).symlink_to(program)
        path.append(str(copy))
    return os.pathsep.join(path)


def main() -> int:
    if "TOX_ENV_NAME" not in os.environ:
        sys.exit(__doc__)
    install_hiding()
    # Python only prints the error of a .pth file.
    subprocess.run([sys.executable, "-c", "import hiding_linux; hiding_linux.check()"], check=True)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, hard_limit))
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        folder.chmod(0o755)  # If root runs the tests, PostgreSQL runs as another user.
        temporary = Path(f"{folder}/".ljust(TMPDIR_LENGTH, "T"))
        temporary.mkdir()
        changes = {"TMPDIR": str(temporary), "PATH": path_without_linux_commands(folder)}
        command = [sys.executable, "-m", "pytest", *sys.argv[1:]]
        return subprocess.run(command, env=os.environ | changes).returncode


if __name__ == "__main__":
    sys.exit(main())
