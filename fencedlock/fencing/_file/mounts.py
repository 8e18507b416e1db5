"""Tells whether other hosts may write to a folder. Only Linux reveals this."""

import os
import sys
from pathlib import Path

MOUNTS = Path("/proc/self/mountinfo")

_NETWORK_TYPES = frozenset(
    """
    9p afs beegfs ceph cifs coda gfs2 gpfs lustre nfs nfs4 ocfs2 prl_fs pvfs2 smb3 vboxsf virtiofs
    """.split()  # noqa: SIM905 - A list would need a line for each word.
)

_LOCAL_FUSE_TYPE = "fuse.fuse-overlayfs"
"""The root of a rootless container. Any other program behind FUSE may serve a remote store."""


def network_type_of(folder: Path) -> str | None:
    """Return the type of the folder's file system, if it is known to be a network file system."""
    name = _type_of(folder.stat().st_dev)
    is_fuse = name.partition(".")[0] == "fuse" and name != _LOCAL_FUSE_TYPE
    return name if is_fuse or name in _NETWORK_TYPES else None


def _type_of(device: int) -> str:
    """Return the type of the file system on a device, or "" if the system does not list it."""
    if sys.platform == "linux" and os.access(MOUNTS, os.R_OK):
        number = b"%d:%d" % (os.major(device), os.minor(device))
        for line in MOUNTS.read_bytes().split(b"\n"):
            mount, _, file_system = line.partition(b" - ")
            if mount.split(b" ")[2:3] == [number]:
                return os.fsdecode(file_system.partition(b" ")[0])
    return ""
