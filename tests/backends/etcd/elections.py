"""Ways to begin a new Raft term."""

import subprocess
import sys

import pytest

from tests.support.etcd_servers import EtcdCluster, EtcdServer


def stop(server: EtcdServer) -> None:
    """Stop the server without killing it, because etcd 3.5.1 might lose data."""
    if sys.platform == "win32":
        pytest.skip("Windows can only kill a server")
    assert isinstance(server.process, subprocess.Popen)
    server.process.terminate()
    server.process.wait()


def move_leadership(cluster: EtcdCluster) -> None:
    """Elect another leader without breaking any connection."""
    leader = cluster.leader()
    other = next(member for member in cluster.members if member is not leader)
    leader.ctl("move-leader", other.member_id())
