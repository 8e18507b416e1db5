"""The script of the maintenance page replaces a Sentinel master without losing a write.

``tests/tools/faults/planned.py`` describes the runs that test the other steps of the page.
"""

import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from tests.docs.pages import DOCS, TIMEOUT_SECONDS, named_block
from tests.support.servers import SentinelServer, SentinelService, system_program, wait_for

pytestmark = [
    pytest.mark.skipif(not DOCS.exists(), reason="the documentation is not here"),
    pytest.mark.skipif(not system_program("redis-cli"), reason="the system has no redis-cli"),
]


@pytest.fixture
def service(own_server: Callable[..., SentinelServer]) -> SentinelService:
    service = own_server("sentinel").service
    assert service is not None
    service.configure("down-after-milliseconds", 30_000)  # the defaults
    service.configure("failover-timeout", 180_000)
    wait_for(service.can_fail_over, "the sentinels do not see two healthy replicas")
    return service


def switch_over(service: SentinelService) -> None:
    script = (
        named_block(DOCS / "deployment" / "maintenance.rst", "sentinel-switchover")
        .replace("-h redis1", f"-p {service.master.port}")
        .replace("-h sentinel1 -p 26379", f"-p {service.sentinels[0].port}")
        .replace("mymaster", service.name)
    )
    subprocess.run(["sh", "-ec", script], check=True, timeout=TIMEOUT_SECONDS)


def test_the_new_master_has_every_write_of_the_old_master(service: SentinelService) -> None:
    """The writer does not listen to the sentinels, like a client that is too slow to react."""
    old = service.master
    with old.client(socket_timeout=TIMEOUT_SECONDS) as writer, ThreadPoolExecutor(1) as thread:
        confirmed = writer.incr("writes")
        script = thread.submit(switch_over, service)
        while not script.done():
            with suppress(redis.ReadOnlyError, redis.ConnectionError):
                confirmed = writer.incr("writes")
        script.result()
        assert writer.role()[0] == b"slave"

    with service.wait_for_another(old).client() as new:
        assert new.get("writes") == str(confirmed).encode()


def test_the_master_accepts_writes_again_if_the_failover_is_refused(
    service: SentinelService,
) -> None:
    for replica in service.servers[1:]:
        with replica.client() as raw:
            raw.config_set("replica-priority", 0)
    with redis.Redis(port=service.sentinels[0].port) as sentinel:
        wait_for(
            lambda: not any(r["slave-priority"] for r in sentinel.sentinel_slaves(service.name)),
            "the sentinel does not learn the priorities",
        )

    switch_over(service)

    with service.servers[0].client(socket_timeout=5) as master:
        assert master.incr("writes") == 1
