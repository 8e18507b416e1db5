"""A Starlette response for a generator that holds a lock or a permit.

If your generator awaits in a ``finally`` block, shield that code as
stream_response() does. Otherwise, a disconnect cancels the cleanup.
"""

import inspect

import anyio
from anyio.to_thread import run_sync
from starlette.responses import StreamingResponse


class ClosingResponse(StreamingResponse):
    """Streams a generator, and closes it however the response ends."""

    def __init__(self, generator, **options):
        if inspect.isgenerator(generator):
            generator = in_thread(generator)
        elif not inspect.isasyncgen(generator):
            raise TypeError("ClosingResponse needs a generator")
        super().__init__(generator, **options)

    async def stream_response(self, send):
        try:
            await super().stream_response(send)
        finally:
            with anyio.CancelScope(shield=True):
                await self.body_iterator.aclose()


async def in_thread(generator):
    own = anyio.CapacityLimiter(1)  # instead of the 40 shared threads
    try:
        while True:
            chunk = await run_sync(next, generator, None, limiter=own)
            if chunk is None:
                return
            yield chunk
    finally:
        with anyio.CancelScope(shield=True):
            await run_sync(generator.close, limiter=own)
