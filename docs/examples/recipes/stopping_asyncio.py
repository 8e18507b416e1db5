"""Stop a job that runs in an asyncio task, from any host.

The job keeps its lock until its cleanup has finished. The task group wraps
errors in an ExceptionGroup, so catch them with ``except*``. This stop_job()
and the one in stopping.py can each stop both kinds of job.
"""

import asyncio

from fencedlock.asyncio import Lock


async def run_job(name, work):
    async with Lock(name).cancelling() as token, asyncio.TaskGroup() as tasks:
        signal = Lock(f"{name}/stop/{int(token)}")
        task = tasks.create_task(work(token))
        while not task.done() and not await signal.locked():
            await asyncio.wait([task], timeout=0.25)
        return "stopped" if task.cancel() else "finished"


async def stop_job(name, number=None, timeout=30):  # on any host
    lock = Lock(name)
    number = number or (await lock.info()).token_number
    if number is None:  # no job is running
        return
    async with asyncio.timeout(timeout), Lock(f"{name}/stop/{number}"):
        while (await lock.info()).token_number == number:
            await asyncio.sleep(0.1)
