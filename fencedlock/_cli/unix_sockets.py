"""The Unix sockets through which an inner ``fencedlock run`` reaches an outer one."""

import secrets
import shutil
import socket
import sys
import tempfile
from contextlib import suppress


def new_socket() -> socket.socket:
    """Return a Unix socket that is not connected yet."""
    if sys.platform == "win32":
        raise OSError("Windows has no Unix sockets")
    return socket.socket(socket.AF_UNIX)


class Listener:
    """A socket at which an outer run listens without blocking.

    Only inner runs need the socket, so a failure to create it is not an error. If the socket
    ``is_private``, other users can't connect.
    """

    def __init__(self, *, is_private: bool) -> None:
        self.address: str = ""
        self.sockets: list[socket.socket] = []
        """The socket, unless it is closed or could not be created."""
        self._folder: str | None = None
        with suppress(OSError):
            self._listen(self._new_address(is_private=is_private))

    def _new_address(self, *, is_private: bool) -> str:
        if sys.platform == "linux" and not is_private:
            # An abstract address leaves nothing behind after SIGKILL.
            return f"\0fencedlock-run-{secrets.token_hex(16)}"
        # The path of a socket is limited to about 100 bytes, and TMPDIR may be longer.
        self._folder = tempfile.mkdtemp(prefix="fencedlock-run-", dir="/tmp")
        return f"{self._folder}/socket"

    def _listen(self, address: str) -> None:
        listener = new_socket()
        listener.setblocking(False)
        listener.bind(address)
        listener.listen()
        self.sockets = [listener]
        self.address = address

    def accept(self) -> list[socket.socket]:
        """Return the connections that have arrived since the last call."""
        connections = []
        with suppress(OSError):
            while self.sockets:
                connections.append(self.sockets[0].accept()[0])
        return connections

    def close(self) -> None:
        """Accept no further connection."""
        while self.sockets:
            self.sockets.pop().close()
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)
