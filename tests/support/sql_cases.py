"""Generated states of the SQL tables, on which two implementations are compared."""

import itertools
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

NOW_US = 10**15

ROWS: dict[str, list[object]] = {
    "claim": ["NULL", "'a'", "'kept'"],
    "until_us": [NOW_US - 1, NOW_US + 1],
    "abandoned": ["false", "true"],
    "token, floor, ahead_us": ["5, 0, 0", f"{NOW_US}, 0, 0", f"5, {NOW_US}, 0", "5, 0, 7"],
    "grants, since_us": ["0, 1", "99, 1"],
    "queue_from, tombstones_until_us": ["NULL, 0", "1, 0", f"NULL, {NOW_US}"],
}

CALLS = [
    *(
        f"acquire_v1('k', NULL, 'b', 'h', '{mode}', NULL, 9, {floor}, {is_durable}, 9, NULL, 0, "
        f"{NOW_US})"
        for mode, floor, is_durable in [
            ("try", 0, True),
            ("join", NOW_US + 3, False),
            ("stay", 0, True),
        ]
    ),
    f"release_v1('k', NULL, 'a', 5, 0, NULL, 0, true, {NOW_US})",
]


class Case(NamedTuple):
    preparation: str
    call: str


def replaced(pattern: str, replacement: str, text: str, count: int) -> str:
    text, found = re.subn(pattern, replacement, text)
    assert found == count
    return text


def exclusive_cases() -> Iterator[Case]:
    for values, call in itertools.product(itertools.product(*ROWS.values()), CALLS):
        yield Case(
            f"INSERT INTO fencedlock.locks (key, era, lease_us, depth, {', '.join(ROWS)}) "
            f"VALUES ('k', 1, 100, 2, {', '.join(map(str, values))})",
            call,
        )


def new_name_cases() -> Iterator[Case]:
    """The name has no row. No sweep has run yet, or a sweep has left a high-water mark."""
    sweeps = [
        f"INSERT INTO fencedlock.sweeps VALUES ({NOW_US}, '', {mark}, 1)"
        for mark in (0, NOW_US - 1, NOW_US, NOW_US + 9)
    ]
    for sweep, mode, long_name, floor, is_durable in itertools.product(
        ["SELECT", *sweeps],
        ["try", "join", "stay", "attach"],
        ["NULL", "'long'"],
        [NOW_US - 1, NOW_US],
        [False, True],
    ):
        yield Case(
            sweep,
            f"acquire_v1('k', {long_name}, 'b', 'h', '{mode}', NULL, 9, {floor}, {is_durable}, 9, "
            f"NULL, 0, {NOW_US})",
        )


def hand_off_cases() -> Iterator[Case]:
    """For each row whose queue begins at 1, let either of two waiters request the lock."""
    requests = [("b", "stay"), ("b", "join"), ("c", "stay")]
    for case, (claim, mode) in itertools.product(exclusive_cases(), requests):
        if case.call == CALLS[0] and case.preparation.endswith("1, 0)"):
            yield Case(
                f"{case.preparation}; INSERT INTO fencedlock.waiters "
                "(claim, key, ticket, until_us, turn_until_us, permits, permit_limit) "
                f"SELECT chr(97 + n), 'k', n, {NOW_US + 9}, {NOW_US}, -1, 0 "
                "FROM generate_series(1, 2) AS n",
                case.call.replace("'b', 'h', 'try'", f"'{claim}', 'h', '{mode}'"),
            )


def outcomes(connection: Any, ddl: str, cases: Iterator[Case]) -> list[object]:
    """Return the reply, the durability and the rows after each call."""
    connection.execute(ddl)
    found: list[object] = []
    for case in cases:
        with connection.transaction(force_rollback=True):
            connection.execute(f"{case.preparation}; SET LOCAL fencedlock.commit = ''")
            reply = connection.execute(f"SELECT fencedlock.{case.call}").fetchall()
            durability = connection.execute("SHOW synchronous_commit").fetchall()
            rows = [
                connection.execute(f"SELECT * FROM fencedlock.{table} ORDER BY 1").fetchall()
                for table in ("locks", "holders", "waiters")
            ]
        found.append((case, reply, durability, rows))
    return found
