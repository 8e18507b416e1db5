"""A lock is renewed while debugpy has stopped the program at a breakpoint."""

import itertools
import json
import socket
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import fencedlock
from tests.support.fixture_types import Connect
from tests.support.programs import PATIENCE_SECONDS, Program
from tests.support.servers import LockServer

pytest.importorskip("debugpy")

PROGRAM = Path(__file__).with_name("debugged.py")
TTL_SECONDS = 4.0


class Editor:
    """A client of the Debug Adapter Protocol."""

    def __init__(self, port: int) -> None:
        with socket.create_connection(("127.0.0.1", port), PATIENCE_SECONDS) as sock:
            self._stream = sock.makefile("rwb")
        self._numbers = itertools.count(1)

    def send(self, command: str, *, until: str = "", **arguments: object) -> Any:
        """Send a request. Return the body of its response, or of the event ``until``."""
        number = next(self._numbers)
        request = {"seq": number, "type": "request", "command": command, "arguments": arguments}
        body = json.dumps(request).encode()
        self._stream.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
        self._stream.flush()
        while True:
            length = int(self._stream.readline().split()[1])
            self._stream.readline()
            message = json.loads(self._stream.read(length))
            if message.get("event", message.get("command")) == (until or command):
                return message.get("body")

    def close(self) -> None:
        self._stream.close()


@pytest.mark.parametrize("when", ["later", "at once"])
@pytest.mark.parametrize(
    "server_kind",
    ["valkey", "postgresql18", "etcd35", "sentinel", "cluster", "quorum"],
)
def test_a_lock_is_kept_at_a_breakpoint_that_stops_the_threads_of_libraries(
    when: str, backend: LockServer, program: Callable[..., Program], connect: Connect, name: str
) -> None:
    url = backend.url
    rival = fencedlock.Lock(name, client=connect(url))
    line = PROGRAM.read_text().splitlines().index("    return  # the breakpoint") + 1
    debugged = program("debugged", url, name, TTL_SECONDS, when)
    with closing(Editor(int(debugged.hear()))) as editor:
        editor.send("initialize", adapterID="test")
        editor.send("attach", until="initialized", justMyCode=False)
        editor.send("setBreakpoints", source={"path": str(PROGRAM)}, breakpoints=[{"line": line}])
        stop = editor.send("configurationDone", until="stopped")
        assert not rival.acquire(timeout=1.5 * TTL_SECONDS)
        editor.send("continue", threadId=stop["threadId"])
        debugged.expect("kept")
