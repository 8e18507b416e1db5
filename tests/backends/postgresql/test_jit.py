"""No statement starts PostgreSQL's JIT compiler, which would take up to a second each time."""

from contextlib import closing

import pytest

import fencedlock
from fencedlock._cli.doctor import examine
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.backends.postgresql.databases import url_of
from tests.support.actors import CONFLICTING_ROLE, Actor
from tests.support.promotions import fail_over, stall
from tests.support.waiting import eventually, reaches

COMPILED = "SELECT query FROM pg_stat_statements WHERE jit_functions > 0"


def test_no_statement_is_compiled(own_server, connect):
    primary = own_server(
        "postgresql",
        shared_preload_libraries="pg_stat_statements",
        jit_above_cost="1000",  # a hundredth of the default, as if the tables were large
        **{"pg_stat_statements.track": "all"},
    )
    if primary.sql("SELECT pg_jit_available()") != [(True,)]:
        pytest.skip("this PostgreSQL has no JIT compiler")
    primary.sql("CREATE EXTENSION pg_stat_statements")
    standby = primary.standby()
    client = connect(url_of(primary, standby), ttl=600, quarantine=0)
    actor = Actor("thread", client)
    client.ping()
    stall(primary, standby)

    def use_everything(server):
        for role, conflicting in CONFLICTING_ROLE.items():
            handle = actor.take(role, "x")
            with closing(Actor("thread", connect(server.url, quarantine=0))) as rival:
                assert not rival.take(conflicting, "x", timeout=0.1)
            with server.connect() as db, db.transaction():
                PostgreSQLLockFence(client).check(db, actor.get(handle, "token"))
                assert list(client.locks())
            actor.do(handle.release)
        client.raise_floor(fencedlock.FencingToken("x", 1))
        list(examine(client))
        assert server.sql(COMPILED) == []

    missed = [actor.take(role, role) for role in CONFLICTING_ROLE]
    use_everything(primary)
    fail_over(primary, standby)
    eventually(lambda: reaches(client))
    for handle in missed:
        actor.do(handle.renew)
    client.force_release("permit")
    use_everything(standby)
