"""One object of each kind of lock that can be pickled."""

from collections.abc import Iterator

import fencedlock
import fencedlock.asyncio
import fencedlock.statistics
from tests.api.lock_classes import LOCKS


def locks(client: fencedlock.Client) -> Iterator[object]:
    yield client
    for package in (fencedlock, fencedlock.asyncio):
        for name in LOCKS:
            yield getattr(package, name)("x", client=client)
        yield package.MultiLock([package.RLock("x", client=client)]).within(1)
        yield package.RWLock("x", client=client).read
        yield package.RWLock("x", client=client).write
