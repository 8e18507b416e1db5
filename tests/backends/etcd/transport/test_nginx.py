"""etcd behind nginx, which resets idle streams and ends busy connections."""

import logging
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

import fencedlock
from fencedlock._backends.etcd.transport.connections import Connections
from fencedlock._backends.etcd.transport.settings import Settings
from tests.backends.etcd.calls import used_channel
from tests.backends.etcd.internals import session_of
from tests.support.etcd_servers import EtcdServer
from tests.support.fixture_types import Connect, NewContender
from tests.support.proxy import Proxy
from tests.support.servers import free_port, start_server, system_program
from tests.support.waiting import eventually, queue_up, reaches

CONFIGURATION = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t;
    uwsgi_temp_path t; scgi_temp_path t;
    server {{
        listen 127.0.0.1:{port} http2;
        location / {{ grpc_pass grpc://{etcd}; }}
        {more}
    }}
}}
"""


@pytest.fixture
def nginx_url(
    setting: str, etcd_server: EtcdServer, connect: Connect, tmp_path: Path
) -> Iterator[str]:
    nginx = system_program("nginx") or pytest.skip("the system has no nginx")
    port = free_port()
    more = setting.replace("ETCD", etcd_server.endpoint)
    text = CONFIGURATION.format(port=port, etcd=etcd_server.endpoint, more=more)
    (tmp_path / "nginx.conf").write_text(text)
    command = [nginx, "-p", str(tmp_path), "-c", "nginx.conf", "-e", "stderr"]
    with start_server(command, tmp_path / "log") as process:
        try:
            url = f"etcd://127.0.0.1:{port}"
            eventually(partial(reaches, connect(url)))
            yield url
        finally:
            process.kill()


@pytest.mark.parametrize(
    "setting",
    [
        pytest.param(
            f"location /etcdserverpb.Watch {{ grpc_pass grpc://ETCD; {each} 1s; }}", id=each
        )
        for each in ("grpc_read_timeout", "client_body_timeout")
    ],
)
def test_a_reset_stream_is_opened_again_without_a_warning(
    nginx_url: str,
    connect: Connect,
    contender: NewContender,
    name: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG, "fencedlock")
    with connect(nginx_url) as client, connect(nginx_url) as remote:
        waiter = contender("thread", remote)
        with fencedlock.FairLock(name, client=client):
            queue_up(client, name, waiter)
            eventually(lambda: "RST_STREAM" in caplog.text)
            eventually(lambda: session_of(remote).inbox.is_open)
        assert waiter.answer()
    assert "waiters poll" not in caplog.text


@pytest.mark.usefixtures("no_probes")
@pytest.mark.parametrize("setting", ["keepalive_requests 50;"])
def test_a_call_that_crosses_a_goaway_is_sent_again(nginx_url: str) -> None:
    with closing(Proxy(int(nginx_url.rpartition(":")[2]))) as link:
        link.round_trip_seconds = 0.005
        with (
            closing(Connections(Settings((f"127.0.0.1:{link.port}",)))) as connections,
            ThreadPoolExecutor(8) as threads,
        ):
            responses = threads.map(lambda _: connections.run(used_channel, 60), range(400))
            assert {each.sent for each in responses} == {1}
