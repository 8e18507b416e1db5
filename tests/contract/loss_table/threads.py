"""The rows for threads. ``tasks.py`` has the same rows for asyncio."""

import threading
from collections.abc import Iterator

import fencedlock
from fencedlock._core.capabilities import Feature
from tests.contract.loss_table.holder import (
    PATIENCE_SECONDS,
    TTL_SECONDS,
    DeposedError,
    End,
    Holder,
    Ways,
)
from tests.support.waiting import eventually

WAYS = Ways()


@WAYS.of("RLock", "Lock", "Permit", uses="__enter__")
def with_statement(holder: Holder) -> None:
    lock = holder.make()
    with lock:
        holder.work(lock)


@WAYS.of("FairLock", "Lock", "Permit", "ReadLock", "WriteLock", uses="acquire release")
def acquire_and_release(holder: Holder) -> None:
    lock = holder.make()
    lock.acquire()
    holder.work(lock)
    lock.release()


@WAYS.of("FairLock", uses="within")
def within(holder: Holder) -> None:
    lock = holder.make()
    with lock.within(PATIENCE_SECONDS):
        holder.work(lock)


@WAYS.of("RLock")
def nested(holder: Holder) -> None:
    lock = holder.make()
    with lock, lock:
        holder.work(lock)


@WAYS.of("RLock")
def after_a_wait_for_a_condition(holder: Holder) -> None:
    lock = holder.make()
    condition = threading.Condition(lock)
    with condition:
        condition.wait(0)
        holder.work(lock)


@WAYS.of("RLock", needs=Feature.BATCHES)
def passed_on_in_a_batch(holder: Holder) -> None:
    def hold_first() -> None:
        with holder.make():
            is_held.set()
            eventually(lambda: holder.client._state.queues.backlog_of(holder.name))

    holder.hears_client = False  # The first holder may be told as well.
    is_held = threading.Event()
    threading.Thread(target=hold_first).start()
    is_held.wait()
    lock = holder.make(on_lost=holder.on_lost)
    with lock:
        holder.work(lock)


@WAYS.of("Lock")
def dropped_with_its_own_callback(holder: Holder) -> None:
    holder.hears_client = False
    with holder.make(on_lost=holder.on_lost):
        holder.work()


@WAYS.of("RLock", end=End.QUIET)
def without_raise_on_release_error(holder: Holder) -> None:
    lock = holder.make(raise_on_release_error=False)
    with lock:
        holder.work(lock)


@WAYS.of("RLock", end=End.KEEPS, needs=Feature.KEEP)
def release_with_keep(holder: Holder) -> None:
    lock = holder.make()
    lock.acquire()
    holder.work(lock)
    lock.release(keep=TTL_SECONDS)


@WAYS.of("RLock", uses="detach", end=End.DETACHES, needs=Feature.DETACH)
def detach(holder: Holder) -> None:
    lock = holder.make()
    with lock:
        holder.work(lock)
        try:
            lock.detach()
        finally:
            assert not lock.owned()


@WAYS.of("Lock", uses="attach attaching", needs=Feature.DETACH)
def attaching(holder: Holder) -> None:
    lock = holder.make()
    lock.acquire()
    lock.attach(lock.detach())
    with lock.attaching(lock.detach()):
        holder.work(lock)


@WAYS.of("Semaphore", uses="__enter__ permit")
def with_semaphore(holder: Holder) -> None:
    with holder.make():
        holder.work()


@WAYS.of("BoundedSemaphore", uses="acquire release")
def acquire_and_release_semaphore(holder: Holder) -> None:
    semaphore = holder.make()
    semaphore.acquire()
    holder.work()
    semaphore.release()


@WAYS.of("RWLock", uses="downgrade")
def downgraded(holder: Holder) -> None:
    both = holder.make()
    with both.write:
        both.downgrade()
        holder.work(both.read)


@WAYS.of("MultiLock", uses="__enter__ within")
def with_the_lost_lock_first(holder: Holder) -> None:
    lock = holder.make("RLock")
    with holder.group(lock, holder.later_name).within(PATIENCE_SECONDS):
        holder.work(lock)


@WAYS.of("MultiLock", uses="acquire release")
def acquire_with_the_lost_lock_last(holder: Holder) -> None:
    lock = holder.make("RLock")
    group = holder.group(lock, holder.earlier_name)
    group.acquire()
    holder.work(lock)
    group.release()


@WAYS.of("Term", uses="Election.campaign __enter__ acquire release")
def campaign(holder: Holder) -> None:
    with holder.make("Election").campaign() as term:
        holder.work(term)


@WAYS.of("Election", uses="resign")
def resign(holder: Holder) -> None:
    election = holder.make()
    election.campaign()
    holder.work()  # resign() always sets term.lost, so the event shows nothing.
    election.resign()


@WAYS.of("Election", uses="run", end=End.DEPOSES)
def run(holder: Holder) -> None:
    def lead(term: fencedlock.Term) -> str:
        if holder.is_working.is_set():
            raise DeposedError
        holder.work(term)
        return "done"

    def stop_campaigning(term: fencedlock.Term, reason: str) -> None:
        holder.on_lost(term, reason)
        election.resign()

    election = holder.make(on_lost=stop_campaigning)
    if election.run(lead) != "done":
        raise DeposedError


@WAYS.of("exclusive", "limited")
def function(holder: Holder) -> None:
    holder.make()(holder.work)()


@WAYS.of("exclusive", "limited")
def generator(holder: Holder) -> None:
    def steps() -> Iterator[None]:
        yield
        holder.work()

    list(holder.make()(steps)())
