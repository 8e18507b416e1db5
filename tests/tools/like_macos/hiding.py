"""Hides the Linux features that macOS lacks from one Python process.

Functions and constants are removed globally. ``sys.platform`` and ``/proc`` change only for
the package and its tests, because other packages, such as psutil, were built for Linux.
"""

import builtins
import ctypes
import errno
import io
import os
import sys
from collections.abc import Callable
from importlib import import_module
from types import FrameType, ModuleType
from typing import Any

LINUX_NAMES = {
    "os": """
        pidfd_ P_PIDFD eventfd EFD_ memfd_create MFD_ timerfd_ TFD_ pipe2 splice unshare
        setns CLONE_ sched_getaffinity sched_setaffinity sched_getparam sched_setparam
        sched_getscheduler sched_setscheduler sched_rr_ getresuid getresgid setresuid setresgid
        fdatasync posix_fallocate posix_fadvise copy_file_range getrandom getxattr setxattr
        listxattr removexattr O_PATH O_TMPFILE O_NOATIME
    """,
    "fcntl": "F_GETPIPE_SZ F_SETPIPE_SZ F_SETLEASE F_NOTIFY",
    "resource": "prlimit RUSAGE_THREAD",
    "select": "epoll EPOLL POLLRDHUP",
    "signal": "sigtimedwait sigwaitinfo pidfd_ SIGRTMIN SIGRTMAX SIGPWR SIGSTKFLT SIGPOLL SIGCLD",
    "_socket": """
        TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK TCP_CORK TCP_INFO SO_PEERCRED SO_PASSCRED
        SOCK_CLOEXEC SOCK_NONBLOCK MSG_MORE AF_NETLINK
    """,
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
"""How the names begin that are removed from each module."""

LINUX_C_FUNCTIONS = {"prctl", "unshare", "setns", "gettid"}
LINUX_FOLDERS = ("/proc/", "/sys/", "/dev/shm/", "/run/user/")

MODULES_THAT_SEE_MACOS = {"multiprocessing.context", "multiprocessing.heap"}
"""On macOS, the first chooses the start method "spawn", and the second does not use /dev/shm."""

MODULES_THAT_SEE_PROC = {"tests.support.forks"}
"""Without ``/proc``, it sometimes forks while a thread waits for the GIL, and the child hangs."""

_STANDARD_LIBRARY = (os.path.dirname(os.__file__), "<frozen ")  # noqa: PTH120


def _is_ours(frame: FrameType) -> bool:
    """Return True for code of the package, of a test, or of a script that a test has written."""
    file = frame.f_code.co_filename
    if "/site-packages/" in file:
        return "fencedlock" in file.rpartition("/site-packages/")[2]
    return not file.startswith(_STANDARD_LIBRARY)


def _is_for_us(caller: FrameType) -> bool:
    """Return True if our code makes this call, directly or through the standard library."""
    while caller.f_back and not _is_ours(caller):
        if "/site-packages/" in caller.f_code.co_filename:
            return False
        caller = caller.f_back
    return _is_ours(caller) and caller.f_globals.get("__name__") not in MODULES_THAT_SEE_PROC


class _Sys(ModuleType):
    def __new__(cls, name: str) -> Any:
        return ModuleType(name)  # importlib makes every module with type(sys)(name).

    @property
    def platform(self) -> str:
        caller = sys._getframe(1)
        sees_macos = caller.f_globals.get("__name__") in MODULES_THAT_SEE_MACOS
        return "darwin" if sees_macos or _is_ours(caller) else "linux"


class _WithoutLinuxFolders:
    """Wraps a function whose first argument is a path. Like a built-in, it is never a method."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self.__name__ = function.__name__

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if args and isinstance(args[0], str | os.PathLike):
            path = f"{os.fsdecode(args[0])}/"
            if path.startswith(LINUX_FOLDERS) and _is_for_us(sys._getframe(1)):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), args[0])
        return self._function(*args, **kwargs)


def _hide_names() -> None:
    for module_name, beginnings in LINUX_NAMES.items():
        module = import_module(module_name)
        hidden = [name for name in vars(module) if name.startswith(tuple(beginnings.split()))]
        for name in hidden:
            delattr(module, name)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    os.process_cpu_count = os.cpu_count  # as on any system without sched_getaffinity


def _hide_folders() -> None:
    for name in ("open", "stat", "lstat", "readlink", "listdir", "scandir", "access"):
        original = getattr(os, name)
        wrapper = _WithoutLinuxFolders(original)
        setattr(os, name, wrapper)
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in functions:
                functions.add(wrapper)
    builtins.open = io.open = _WithoutLinuxFolders(open)


def _hide_c_functions() -> None:
    find = ctypes.CDLL.__getattr__

    def find_portable(library: ctypes.CDLL, name: str) -> Any:
        if name in LINUX_C_FUNCTIONS:
            raise AttributeError(f"dlsym(RTLD_DEFAULT, {name}): symbol not found")
        return find(library, name)

    ctypes.CDLL.__getattr__ = find_portable  # type: ignore[method-assign]


def _hide_abstract_sockets() -> None:
    import socket

    bind = socket.socket.bind

    def bind_to_file(sock: socket.socket, address: Any) -> None:
        if isinstance(address, str | bytes) and os.fsencode(address).startswith(b"\0"):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        bind(sock, address)

    socket.socket.bind = bind_to_file  # type: ignore[method-assign, assignment]


def _hide_in_isolated_children() -> None:
    """Drop the option -S, with which the guardian of ``embedded://`` would not load this module."""
    import subprocess

    start = subprocess.Popen.__init__

    def start_with_site(process: Any, args: Any, *others: Any, **options: Any) -> None:
        if isinstance(args, list) and args[1:3] == ["-I", "-S"]:
            args = [*args[:2], *args[3:]]
        start(process, args, *others, **options)

    subprocess.Popen.__init__ = start_with_site  # type: ignore[method-assign, assignment]


def hide() -> None:
    """Hide everything. Python calls this at its start, twice in some virtual environments."""
    if isinstance(sys, _Sys):
        return
    _hide_names()
    _hide_folders()
    _hide_c_functions()
    _hide_abstract_sockets()
    _hide_in_isolated_children()
    sys.__class__ = _Sys
    del vars(sys)["platform"]  # or code that has run twice would read it there, past the property
    check()


_CHECK = """
import os, sys
def look():
    return sys.platform, os.path.exists("/proc/self"), hasattr(os, "pidfd_open")
seen = {look() for _ in range(100)}  # Python specializes code that runs repeatedly.
"""


def check() -> None:
    """Raise RuntimeError unless our code sees macOS, because the tests would prove nothing."""
    names: dict[str, Any] = {}
    exec(compile(_CHECK, "<check>", "exec"), names)
    if names["seen"] != {("darwin", False, False)}:
        raise RuntimeError(f"the imitation of macOS does not work: {names['seen']}")
