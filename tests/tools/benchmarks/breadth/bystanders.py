"""The cases of code that takes no lock, beside code that does. The floor is the same code alone."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import partial
from importlib import import_module
from typing import Any

import fencedlock
import fencedlock.asyncio
from tests.tools.benchmarks.breadth.cases import Bench, Calls, Cost, case
from tests.tools.benchmarks.breadth.fences import next_token, open_store

ALONE = "the same code alone"
ROWS = 10_000

type Context = Callable[[], AbstractContextManager[object]]


def within(context: Context, work: Callable[[], object]) -> Calls:
    def timed(context: Context) -> Cost:
        with context():
            began = Cost.so_far()
            work()
            return Cost.so_far().since(began)

    return partial(timed, context), partial(timed, nullcontext)


@contextmanager
def in_threads(contexts: list[Context]) -> Iterator[None]:
    """Keep one idle thread inside each context."""
    barrier = threading.Barrier(len(contexts) + 1)

    def stay(context: Context) -> None:
        with context():
            barrier.wait()
            barrier.wait()

    threads = [threading.Thread(target=stay, args=(context,)) for context in contexts]
    for thread in threads:
        thread.start()
    barrier.wait()
    yield
    barrier.wait()
    for thread in threads:
        thread.join()


def django_customers(bench: Bench) -> tuple[Callable[[], object], Callable[[str], Any]]:
    """Return a function that loads the objects, and one that opens a checked transaction."""
    from django.db import connections, transaction

    store = open_store(bench, "django-postgresql")
    model = import_module("tests.fencing.django_models").Customer
    with connections[store.alias].schema_editor() as editor:
        editor.create_model(model)
    rows = model.objects.using(store.alias)
    rows.bulk_create([model() for _ in range(ROWS)])

    @contextmanager
    def checked(name: str) -> Iterator[None]:
        is_main = threading.current_thread() is threading.main_thread()
        with nullcontext() if is_main else closing(connections[store.alias]):
            with transaction.atomic(store.alias):
                store.check(next_token(name))
                yield

    return lambda: list(rows.all()), checked


@case("Bystander: Django loads objects beside {} checks", (1, 32), {"postgresql": ALONE})
def django_beside_checks(bench: Bench) -> Calls:
    load, checked = django_customers(bench)
    return within(lambda: in_threads([partial(checked, name) for name in bench.names]), load)


@case("DjangoFence: loading 10,000 objects after {} check", (1,), {"postgresql": "no check"})
def django_inside_a_check(bench: Bench) -> Calls:
    load, checked = django_customers(bench)
    return within(partial(checked, bench.name), load)


@case("Bystander: SQLAlchemy loads objects beside {} checks", (1, 32), {"postgresql": ALONE})
def sqlalchemy_beside_checks(bench: Bench) -> Calls:
    from sqlalchemy import create_engine, insert, orm, select

    from fencedlock.fencing.sqlalchemy import SQLAlchemyFence

    class Base(orm.DeclarativeBase):
        pass

    class Customer(Base):
        __tablename__ = "customers"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    engine = create_engine("postgresql+psycopg://", connect_args=bench.database, pool_size=40)
    bench.callback(engine.dispose)
    fence = SQLAlchemyFence(metadata=Base.metadata)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(insert(Customer), [{"id": number} for number in range(ROWS)])

    @contextmanager
    def checked(name: str) -> Iterator[None]:
        with orm.Session(engine) as session, session.begin():
            fence.check(session, next_token(name))
            yield

    def load() -> None:
        with orm.Session(engine) as session:
            session.scalars(select(Customer)).all()

    return within(lambda: in_threads([partial(checked, name) for name in bench.names]), load)


@case("Bystander: a computation beside {} locks and terms", (1, 1000), {"redis": ALONE})
def computing_beside_holds(bench: Bench) -> Calls:
    client = bench.connect()

    @contextmanager
    def holding() -> Iterator[None]:
        with ExitStack() as stack:
            for name in bench.names:
                stack.enter_context(fencedlock.Lock(name, client=client))
                stack.enter_context(fencedlock.Election(f"{name}/e", client=client).campaign())
            yield

    return within(holding, lambda: sum(number % 7 for number in range(5 * 10**6)))


@case("Bystander: to_thread() beside {} tasks with locks", (1, 1000), {"redis": ALONE})
def jobs_beside_holds(bench: Bench) -> Calls:
    client = bench.connect()

    async def hold(name: str, barrier: asyncio.Barrier) -> None:
        async with fencedlock.asyncio.Lock(name, client=client):
            await barrier.wait()
            await barrier.wait()

    async def timed(names: list[str]) -> Cost:
        barrier = asyncio.Barrier(len(names) + 1)
        async with asyncio.TaskGroup() as group:
            for name in names:
                group.create_task(hold(name, barrier))
            await barrier.wait()
            began = Cost.so_far()
            for _ in range(2000):
                await asyncio.to_thread(int)
            cost = Cost.so_far().since(began)
            await barrier.wait()
        return cost

    return lambda: asyncio.run(timed(bench.names)), lambda: asyncio.run(timed([]))
