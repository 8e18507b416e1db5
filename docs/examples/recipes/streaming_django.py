"""A response for an ``async def`` generator that holds a lock, under ASGI."""

from contextlib import aclosing

from django.http import StreamingHttpResponse


class ClosingHttpResponse(StreamingHttpResponse):
    def __init__(self, generator, **options):
        super().__init__(generator, **options)
        self.generator = generator

    async def __aiter__(self):
        async with aclosing(self.generator):
            async for part in self.streaming_content:
                yield part
