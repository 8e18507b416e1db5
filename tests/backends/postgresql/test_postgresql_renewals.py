"""Renewals on PostgreSQL when a client holds so many locks that it needs many round trips."""

import time
from contextlib import closing

import fencedlock
from tests.backends.postgresql.databases import Database
from tests.support.fixture_types import Connect


def test_renewing_many_long_leases_does_not_starve_a_short_lease(
    database: Database, connect: Connect
) -> None:
    with closing(database.server.proxy()) as link:
        url = link.url.replace("/postgres?", f"/{database.name}?")
        client = connect(f"{url}&durable=false", ttl=3600)
        many = fencedlock.MultiLock(
            [fencedlock.Lock(f"long/{number}", client=client) for number in range(1500)]
        )
        with many, fencedlock.Lock("short", ttl=4, client=client) as token:
            # 30 round trips then take longer than the short lease.
            link.reply_rule = lambda _reply: time.sleep(0.2)
            link.requests.clear()
            link.cut()  # The client verifies all its holds after a broken connection.
            link.wait_for(lambda: b"".join(link.requests).count(b"'fencedlock/long/") >= 1500)
            link.reply_rule = lambda _reply: None
            assert client.inspect("short").token_number == int(token)
