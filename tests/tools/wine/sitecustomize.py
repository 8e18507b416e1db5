"""Works around the gaps of Wine 8. ``.ci/wine`` installs this file in its Windows Python."""

import _socket
import _thread
import select
import socket
import sys

# This works around a crash of Python under Wine 8.0. We know of no upstream issue.
sys.modules["_wmi"] = None  # type: ignore[assignment]

# Wine refuses these socket options, which Windows has had since version 10.
for option in ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT"):
    delattr(socket, option)
    socket.__all__.remove(option)

# The wrappers below work around a crash of the server of Wine 8.0. We know of no upstream issue.
# The sockets of the tests' proxy have no timeout, and those of the package have one, so the
# package's calls are passed on unchanged.
_not_closing = _thread.RLock()


def _recv(sock: socket.socket, *arguments: int) -> bytes:
    descriptor = sock.fileno()
    if sock.gettimeout() is not None or descriptor == -1:
        return _socket.socket.recv(sock, *arguments)
    select.select([descriptor], [], [])
    with _not_closing:
        return _socket.socket.recv(sock, *arguments)


def _sendall(sock: socket.socket, data: bytes) -> None:
    if sock.gettimeout() is not None:
        _socket.socket.sendall(sock, data)
        return
    # Sending may block, so it can't hold the mutex. A socket stays open while it has a file object.
    with _not_closing:
        keeps_open = sock.makefile("wb", buffering=0)
    try:
        _socket.socket.sendall(sock, data)
    finally:
        with _not_closing:
            keeps_open.close()


_plain_close = socket.socket.close


def _close(sock: socket.socket) -> None:
    with _not_closing:
        _plain_close(sock)


socket.socket.recv = _recv  # type: ignore[assignment]
socket.socket.sendall = _sendall  # type: ignore[assignment]
socket.socket.close = _close  # type: ignore[assignment]
