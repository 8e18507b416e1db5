"""One statement serves the riders of a group, with the same results as their single operations."""

import itertools
import re

import pytest

import fencedlock
from fencedlock._backends.postgresql.schema import DDL
from fencedlock._backends.postgresql.transport import pool
from tests.backends.postgresql.helpers import pool_of
from tests.backends.postgresql.services import results
from tests.support.contenders import visit
from tests.support.postgresql_servers import any_postgresql
from tests.support.sql_cases import (
    NOW_US,
    Case,
    exclusive_cases,
    hand_off_cases,
    new_name_cases,
    outcomes,
    replaced,
)
from tests.support.waiting import eventually, is_free

NO_FALLBACK = """
CREATE OR REPLACE FUNCTION fencedlock.ride_v1(p_key text, p_operation text, p_within_us bigint)
RETURNS text LANGUAGE sql AS $$ SELECT 'skipped' $$
"""


def as_rider(case, *, in_set, is_durable):
    """Let the call ride behind a carrier that waits for the disk, or behind one that does not."""
    function, _, arguments = case.call.removesuffix(")").partition("(")
    if function == "release_v1":
        arguments, row_type = arguments.replace("0, true", "0, false"), "releasing_v1"
    else:
        arguments, row_type = (
            re.sub(r"(try|join|stay)', NULL", r"\1', '9'", arguments),
            "acquiring_v1",
        )
        arguments += ", 0"
    call = f"ride_v1('k', $$SELECT fencedlock.{function}({arguments})$$, NULL)"
    if in_set:
        call = f"ride_all_v1('{function}', ARRAY[({arguments})]::fencedlock.{row_type}[])"
    carrier = "make_durable_v1()" if is_durable else "now_v1()"
    return Case(case.preparation, f"{call} FROM fencedlock.{carrier} AS carrier")


@pytest.mark.parametrize("step", [7, 1])
@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("now_us", [NOW_US, NOW_US + 1], ids=["in time", "late"])
def test_a_set_matches_single_riders(own_server, step, is_durable, now_us):
    cases = itertools.chain(exclusive_cases(), new_name_cases(), hand_off_cases())
    cases = [each for each in cases if "attach" not in each.call][::step]
    ddl = replaced(r"SELECT CAST\(\n.*date_part.*\n.*\n *\)", f"SELECT {now_us}", DDL, count=1)
    ddl = replaced("EXCEPTION WHEN OTHERS THEN NULL;  -- One by one.*", "", ddl, count=1)
    with own_server(any_postgresql()).connect(prepare_threshold=None) as connection:
        connection.execute("SET synchronous_commit = off")
        found = []
        for in_set in (False, True):
            riders = (as_rider(each, in_set=in_set, is_durable=is_durable) for each in cases)
            found.append([each[1:] for each in outcomes(connection, ddl, riders)])
    assert found[0] == found[1]


def test_the_set_itself_serves_new_and_free_names_of_any_text(service):
    service.database.sql(NO_FALLBACK)
    visit(*service.locks("first"))
    eventually(lambda: service.database.sql("SELECT 1 FROM fencedlock.sweeps"))  # for new names
    locks = service.locks("a", "it's), ('", 'c\\d "{e}"', "x" * 1000, "\t\n\0é", "{rows}", "NULL")
    for _ in ("new", "free"):
        service.link.requests.clear()
        assert all(results(service.together(*[lock.acquire for lock in locks])))
        assert len(service.sizes("acquire")) == 1
        for lock in locks:
            assert service.client.inspect(lock.name).token_number == int(lock.token)
        results(service.together(*[lock.release for lock in locks]))
        assert len(service.sizes("release")) == 1
        assert all(is_free(service.client, lock.name) for lock in locks)


def test_a_set_grants_nothing_past_a_checked_transaction(service):
    from fencedlock.fencing.postgresql import PostgreSQLLockFence

    *others, checked = service.locks("a", "b", "c", "checked")
    with service.database.connect(autocommit=False) as db:
        with checked as token:
            PostgreSQLLockFence(service.client).check(db, token)
        tries = [lambda lock=lock: lock.acquire(blocking=False) for lock in [*others, checked]]
        assert results(service.together(*tries)) == [True, True, True, False]


@pytest.mark.parametrize(("limit", "runs_beside_another"), [(None, True), (3, False)])
def test_only_a_busy_process_without_a_limit_gets_a_further_connection(
    limit, runs_beside_another, new_service, monkeypatch
):
    monkeypatch.setattr(pool, "CROWDED_SECONDS", 3600)
    service = new_service(max_connections=limit)
    locks = service.locks(*"abcde")
    assert all(results(service.together(*[lock.acquire for lock in locks])))
    with service.busy():
        trying = service.threads.submit(fencedlock.Lock("f", client=service.client).acquire)
        eventually(trying.done if runs_beside_another else service.queued_keys)
        assert trying.done() is runs_beside_another
    assert trying.result(60)
    assert len(pool_of(service.client)._connections()) == (3 if runs_beside_another else 1)


def test_a_busy_process_leaves_a_connection_for_renewals_if_the_server_has_no_more(
    new_service, monkeypatch
):
    monkeypatch.setattr(pool, "CROWDED_SECONDS", 3600)
    service = new_service(max_connections=None)
    open_connection = service.pool._open_connection
    refusals = []

    def open_at_most_two():
        if len(service.pool._connections()) < 2:
            return open_connection()
        refusals.append("too many")
        raise fencedlock.BackendUnavailableError("too many connections for role")

    monkeypatch.setattr(service.pool, "_open_connection", open_at_most_two)
    locks = service.locks(*"abcde")
    assert all(results(service.together(*[lock.acquire for lock in locks])))
    with service.busy():
        trying = service.threads.submit(*[lock.acquire for lock in service.locks("f")])
        eventually(lambda: refusals and service.queued_keys())
        locks[0].renew()
        assert not trying.done()
    assert trying.result(60)
