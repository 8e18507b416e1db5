"""``fencedlock run`` leaves the locks of its command where the command's environment puts them."""

import os
import subprocess
import sys

import pytest

import fencedlock
from tests.support.fixture_types import Connect
from tests.support.servers import RedisServer

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="run needs POSIX signals")

FENCEDLOCK = [sys.executable, "-m", "fencedlock"]


def output_under_run(url: str, name: str, command: list[str], **variables: str) -> str:
    inherited = {key: text for key, text in os.environ.items() if "FENCEDLOCK_" not in key}
    words = [*FENCEDLOCK, "run", name, "--url", url, "--", *command]
    return subprocess.check_output(words, env=inherited | variables, text=True).strip()


@pytest.mark.parametrize("own", ["memory://own", "", None])
def test_the_command_gets_the_url_only_if_it_has_none(
    own: str | None, server: RedisServer, name: str
) -> None:
    variables = {} if own is None else {"FENCEDLOCK_URL": own}
    url = f"{server.url}?namespace=cron"
    said = output_under_run(url, name, ["printenv", "FENCEDLOCK_URL"], **variables)
    assert said == (own or url)


@pytest.mark.parametrize("has_url", [True, False])
@pytest.mark.parametrize(
    "query", ["namespace=cron", "namespace=cron&ttl=20", "ttl=20&namespace=cron"]
)
def test_the_command_keeps_its_namespace(
    query: str, has_url: bool, server: RedisServer, connect: Connect, name: str
) -> None:
    variables = {"FENCEDLOCK_NAMESPACE": "shop", "FENCEDLOCK_URL": server.url * has_url}
    program = f"import fencedlock; fencedlock.Lock({name!r}).acquire(False) or print('busy')"
    shop = connect(server.url, namespace="shop")
    command = [sys.executable, "-c", program]
    assert output_under_run(f"{server.url}?{query}", name, command, **variables) == ""
    with fencedlock.Lock(name, client=shop):
        assert output_under_run(f"{server.url}?{query}", name, command, **variables) == "busy"
