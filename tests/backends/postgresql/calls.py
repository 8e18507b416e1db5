"""Direct calls of the SQL functions, without a client."""

from typing import Any

from fencedlock._backends.postgresql.schema import DDL

NEVER_US = 2**60
SECOND_US = 10**6
HOUR_US = 3600 * SECOND_US
WEEK_US = 7 * 24 * HOUR_US
READ, WRITE, EXCLUSIVE = 0, -1, None


class Calls:
    """Calls the SQL functions for the name "k", with a clock that only ``step_clock()`` moves."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        connection.execute(DDL)
        connection.execute(
            "CREATE TABLE clock AS SELECT fencedlock.now_v1() AS now_us;"
            "CREATE OR REPLACE FUNCTION fencedlock.now_v1() RETURNS bigint LANGUAGE sql "
            "AS 'SELECT now_us FROM public.clock'"
        )

    def rows(self, query: str) -> list[Any]:
        return list(self.connection.execute(query))

    def step_clock(self, by_us: int) -> None:
        self.connection.execute(f"UPDATE clock SET now_us = now_us + {by_us}")

    def call(self, function: str) -> list[str]:
        return str(self.rows(f"SELECT fencedlock.{function}")[0][0]).split()

    def acquire(
        self,
        claim: str,
        permits: int | None,
        *,
        limit: int = 0,
        lease_us: int = 10 * SECOND_US,
        mode: str = "try",
        bell: int | str = "NULL",
        min_poll_us: int | str = 0,
    ) -> list[str]:
        shared = ""
        if permits is not EXCLUSIVE:
            kind = "semaphore" if limit else "rwlock"
            shared = f", '{kind}', {permits}, {limit}"
        return self.call(
            f"acquire_v1('k', NULL, '{claim}', 'h', '{mode}', NULL, {lease_us}, 0, false, "
            f"{10 * SECOND_US}, {bell}, {min_poll_us}, {NEVER_US}, 0{shared})"
        )

    def renew(self, claim: str, grant: str, lease_us: int = 10 * SECOND_US) -> list[str]:
        arguments = f"'k', '{claim}', {grant}, {lease_us}, 0, false, {NEVER_US}"
        return self.call(f"renew_shared_v1({arguments})")

    def release(
        self, claim: str, grant: str, *, tombstone_us: int = 0, delay_us: int = 0
    ) -> list[str]:
        successor = "'lost'" if delay_us else "NULL"
        return self.call(
            f"release_shared_v1('k', NULL, '{claim}', {grant}, {tombstone_us}, {successor}, "
            f"{delay_us}, false, {NEVER_US})"
        )

    def withdraw(self, claim: str, tombstone_us: int = 0) -> list[str]:
        arguments = f"'k', NULL, '{claim}', {tombstone_us}, NULL, false, {NEVER_US}"
        return self.call(f"withdraw_v1({arguments})")
