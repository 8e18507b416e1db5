"""The drop-in locks behave like the originals on generated sequences of calls.

Set ``FENCEDLOCK_EXAMPLES=10000`` to run more sequences.
"""

import os
from typing import Any

import pytest

from fencedlock.compat import redis_py
from tests.compat.differential import LIBRARIES, Bench
from tests.support.drop_ins import label
from tests.support.fixture_types import NewRedis
from tests.support.generated_inputs import examples


@pytest.mark.timeout(900)
@pytest.mark.parametrize("cls", LIBRARIES, ids=label)
def test_results_and_errors_match_the_original_lock(cls: type, own_server: NewRedis) -> None:
    server = own_server()
    count = int(os.environ.get("FENCEDLOCK_EXAMPLES", examples(300)))
    totals = Bench(cls, server).compare(range(count))
    print(label(cls), totals)
    assert totals.acquisitions > count / 2
    assert totals.errors > count


class RestartsItsTimeout(redis_py.Lock):
    def do_extend(self, additional_time: Any, replace_ttl: bool) -> Any:
        is_empty = replace_ttl and not additional_time
        return self.do_reacquire() if is_empty else super().do_extend(additional_time, replace_ttl)


class ForgetsItsTokenFirst(redis_py.AsyncLock):
    async def do_release(self, expected_token: Any) -> None:
        self.local.token = None
        await super().do_release(expected_token)


@pytest.mark.parametrize("cls", [RestartsItsTimeout, ForgetsItsTokenFirst])
def test_a_planted_difference_is_found(cls: type, own_server: NewRedis) -> None:
    server = own_server()
    bench = Bench(cls, server)
    with pytest.raises(AssertionError, match="but the original"):
        bench.compare(range(1000))
    print(cls.__name__, "was caught after", bench.totals.sequences, "sequences")
