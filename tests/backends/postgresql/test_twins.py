"""The fast paths in operations.sql do what the general code does, on generated rows."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from typing import Any

import pytest

from fencedlock._backends.postgresql.schema import DDL
from tests.support.postgresql_servers import any_postgresql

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
        for mode, floor, is_durable in [("try", 0, True), ("join", NOW_US + 3, False)]
    ),
    f"release_v1('k', NULL, 'a', 5, 0, NULL, 0, true, {NOW_US})",
]


def replaced(pattern: str, replacement: str, text: str, count: int) -> str:
    text, found = re.subn(pattern, replacement, text)
    assert found == count
    return text


def outcomes(connection: Any, ddl: str) -> list[object]:
    """Return the reply, the durability and the row after each call on each row."""
    connection.execute(ddl)
    found: list[object] = []
    for values, call in itertools.product(itertools.product(*ROWS.values()), CALLS):
        with connection.transaction(force_rollback=True):
            connection.execute(
                f"INSERT INTO fencedlock.locks (key, era, lease_us, depth, {', '.join(ROWS)}) "
                f"VALUES ('k', 1, 100, 2, {', '.join(map(str, values))})"
            )
            reply = connection.execute(f"SELECT fencedlock.{call}").fetchall()
            durability = connection.execute("SHOW synchronous_commit").fetchall()
            rows = connection.execute("SELECT * FROM fencedlock.locks").fetchall()
        found.append((values, call, reply, durability, rows))
    return found


@pytest.mark.slow
def test_the_fast_paths_do_what_the_general_code_does(own_server: Callable[..., Any]) -> None:
    fast = replaced(r"SELECT CAST\(\n.*date_part.*\n.*\n *\)", f"SELECT {NOW_US}", DDL, count=1)
    general = replaced(r"(-- The ordinary .* fast twin .*\n *IF)", r"\1 false AND", fast, count=2)
    with own_server(any_postgresql()).connect(prepare_threshold=None) as connection:
        assert outcomes(connection, fast) == outcomes(connection, general)
