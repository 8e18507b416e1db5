"""A label tells other processes what a hold is for, and never fails a job."""

import asyncio
import pickle

import pytest

import fencedlock
import fencedlock.asyncio
from fencedlock._cli.main import main
from fencedlock._core.capabilities import Feature
from tests.support.waiting import eventually

SHARED = pytest.mark.needs(Feature.SHARED_LOCKS)


@pytest.fixture
def observer(backend, connect):
    return connect(backend.url)


def labels(client, name):
    return [each.label for each in client.inspect(name).holders]


@pytest.mark.parametrize(
    "make",
    [
        fencedlock.RLock,
        fencedlock.FairLock,
        fencedlock.Lock,
        pytest.param(fencedlock.Semaphore, marks=SHARED),
        pytest.param(lambda *args, **more: fencedlock.RWLock(*args, **more).write, marks=SHARED),
    ],
    ids=["RLock", "FairLock", "Lock", "Semaphore", "RWLock"],
)
def test_holders_and_waiters_have_their_labels(make, client, observer, name, queued):
    def visit():
        with make(name, client=client, label="the waiter"):
            return labels(observer, name)

    with make(name, client=observer, label="the holder"):
        waiter = queued(visit)
        info = observer.inspect(name)
        assert (info.label, labels(observer, name)) == ("the holder", ["the holder"])
        assert [each.label for each in info.waiters] == ["the waiter"]
        assert " " not in info.holder + info.holders[0].holder + info.waiters[0].holder
    assert waiter.result() == ["the waiter"]
    with make(name, client=client):
        assert labels(observer, name) == [None]


def test_a_task_has_a_label(client, observer, name):
    async def work():
        async with fencedlock.asyncio.RLock(name, client=client, label="a task"):
            return labels(observer, name)

    assert asyncio.run(work()) == ["a task"]


@pytest.mark.parametrize(
    ("label", "stored"),
    [
        *[(text, text) for text in ["für Zoë 🔒", "a\x1b[2Jb\nc\0", "'); --", "%41 #b ~5s\\", " "]],
        ("", None),
        (42, "42"),
        ("\udcff", "\\udcff"),
        ("é" * 10**6, "é" * 100),
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_any_label_stays_text(label, stored, backend, client, observer, name, capsys):
    with fencedlock.Lock(name, client=client, label=label):
        assert labels(observer, name) == [stored]
        if not backend.url.startswith("memory"):  # which the commands refuse
            for command in ("ls", "show"):
                assert main([command, name, "--url", backend.url]) == 0
    assert all(map(str.isprintable, capsys.readouterr().out.split("\n")))


def test_a_timeout_names_the_label(client, observer, name):
    def error_of_timeout():
        with (
            pytest.raises(fencedlock.AcquireTimeoutError) as caught,
            fencedlock.Lock(name, client=observer).within(0),
        ):
            pass
        return caught.value.holder and str(caught.value)

    with fencedlock.Lock(name, client=client, label="invoice 7"):
        assert "label 'invoice 7'" in eventually(error_of_timeout)


def test_the_warning_after_a_long_wait_has_both_labels(client, observer, name, queued, caplog):
    lock = fencedlock.Lock(name, client=client, label="the waiter")
    with fencedlock.Lock(name, client=observer, label="the holder"):
        waiter = queued(lock.acquire)
        warning = eventually(lambda: [text for text in caplog.messages if "the holder" in text])
    assert "label 'the waiter'" in warning[0]
    assert waiter.result()
    lock.release()


@pytest.mark.parametrize(
    ("template", "label"),
    [(None, "ship"), ("order {order} of {user[id]}", "order 7 of 3"), ("{user[x]}", "{user[x]}")],
    ids=["default", "template", "unfillable"],
)
@pytest.mark.parametrize(
    ("decorator", "args"),
    [(fencedlock.exclusive, ()), pytest.param(fencedlock.limited, (2,), marks=SHARED)],
    ids=["exclusive", "limited"],
)
def test_a_decorator_fills_in_its_label(decorator, args, template, label, client, observer, name):
    @decorator(name, *args, client=client, label=template)
    def ship(order, user):
        return labels(observer, name)

    assert ship(7, user={"id": 3}) == [label]


def test_a_management_command_is_labelled_with_its_name(client, observer, name):
    class Command:
        @fencedlock.exclusive(name, client=client)
        def handle(self):
            return observer.inspect(name).label

    assert Command().handle() == "test_labels"


def test_a_label_with_an_unknown_parameter_is_refused_before_any_call():
    with pytest.raises(fencedlock.ConfigurationError, match="can't fill in the label"):
        fencedlock.exclusive("x", label="{typo}")(lambda order: order)


def test_a_pickle_keeps_the_label(client, observer, name):
    with pickle.loads(pickle.dumps(fencedlock.Lock(name, client=client, label="copied"))):
        info = observer.inspect(name)
    assert pickle.loads(pickle.dumps(info)).label == "copied"
