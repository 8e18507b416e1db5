"""A backend's ``force_release`` frees a lock only if it is given the holder's token."""

import fencedlock
from tests.runtime import helpers

server = helpers.server  # runs a test once on each family of servers


def test_force_release_with_a_stale_token_keeps_the_holder(
    client: fencedlock.Client, name: str
) -> None:
    with fencedlock.RLock(name, client=client) as token:
        bound = client._state.backend.bind_lock(name)
        assert bound.force_release(int(token) - 1, 5) is False
        assert client.inspect(name).token_number == int(token)
