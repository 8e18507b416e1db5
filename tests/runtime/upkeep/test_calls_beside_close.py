"""A call that ``close()`` cuts short behaves as it does just after the close."""

import asyncio

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._transport.failures import record_attempt

CALLS = {
    "locked": (lambda **client: fencedlock.Lock("x", **client).locked(), False),
    "leader": (lambda **client: fencedlock.Election("x", **client).leader(), None),
    "value": (lambda **client: fencedlock.Semaphore("x", 2, **client).value(), 2),
    "task": (lambda **client: asyncio.run(leader(**client)), None),
}


async def leader(**client):
    return await fencedlock.asyncio.Election("x", **client).leader()


@pytest.mark.parametrize("is_default", [True, False])
@pytest.mark.parametrize("call", CALLS)
def test_a_closed_client_is_no_outage(call, is_default, family, server_of, monkeypatch):
    url = server_of(family).url
    client = (fencedlock.configure if is_default else fencedlock.connect)(url, namespace="closing")
    cls = type(client._state.backend.bind_lock("x"))

    def close_meanwhile(*_arguments, **_options):
        monkeypatch.undo()
        client.close()
        error = fencedlock.BackendUnavailableError("the connection is closed")
        record_attempt(error, sent=True)
        raise error

    monkeypatch.setattr(cls, "inspect", close_meanwhile)
    ask, answer = CALLS[call]
    if is_default:
        assert ask() == answer
        fencedlock.default_client().close()
    else:
        with pytest.raises(fencedlock.ConfigurationError, match="closed"):
            ask(client=client)
