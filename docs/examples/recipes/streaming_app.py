"""Two endpoints that hold a permit while they stream."""

import fencedlock
import fencedlock.asyncio
from fastapi import Depends, FastAPI, Response

from streaming import ClosingResponse

app = FastAPI()


@fencedlock.limited("llm", 2, timeout=30, max_hold=300)
async def shout(prompt):
    for letter in prompt:
        yield letter.upper()


@app.get("/shout")
async def endpoint(prompt: str):
    return ClosingResponse(shout(prompt), media_type="text/plain")


async def model_permit():
    """Wait before the response starts, so that a timeout can become a 429."""
    model = fencedlock.asyncio.Semaphore("llm", 2, max_hold=300)
    async with model.permit(timeout=1) as permit:
        yield permit


@app.exception_handler(fencedlock.AcquireTimeoutError)
async def too_busy(request, error):
    return Response(status_code=429)


@app.get("/spell")
async def spell(word: str, permit=Depends(model_permit)):
    def chunks():
        for letter in word:
            permit.ensure_held()  # ends the stream after max_hold
            yield f"{letter}."

    return ClosingResponse(chunks())
