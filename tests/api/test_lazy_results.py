"""A decorated function that returns a lazy result raises at each call. Other results pass."""

import asyncio
import csv
import enum
import io
import itertools
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from contextlib import ExitStack, asynccontextmanager, closing
from typing import Any
from unittest import mock

import pytest

import fencedlock
from tests.support.fixture_types import Connect

Call = Callable[[object], object]


async def chunks() -> AsyncIterator[str]:
    yield "text"


class ModelStream:
    def __aiter__(self) -> AsyncIterator[str]:
        return chunks()


def flask_response(body: object, **options: object) -> Any:
    return pytest.importorskip("flask").Response(body, **options)


def starlette_response(body: object) -> Any:
    return pytest.importorskip("starlette.responses").StreamingResponse(body)


def sent_file() -> Any:
    flask = pytest.importorskip("flask")
    with flask.Flask(__name__).test_request_context():
        return flask.send_file(io.BytesIO(b"text"), mimetype="text/plain")


@pytest.fixture(params=itertools.product(["def", "async def"], ["exclusive", "limited"]), ids=str)
def call(request: pytest.FixtureRequest, connect: Connect, name: str) -> Call:
    """Returns its argument from a decorated function."""
    shape, kind = request.param
    client = connect("memory://")
    decorate = fencedlock.exclusive(name, client=client)
    if kind == "limited":
        decorate = fencedlock.limited(name, 2, client=client)
    if shape == "def":
        return decorate(lambda result: result)

    @decorate
    async def identity(result: object) -> object:
        return result

    return lambda result: asyncio.run(identity(result))


LAZY: dict[str, tuple[Callable[[], Any], str]] = {
    "generator": (lambda: (each for each in "ab"), "yield from stream"),
    "map": (lambda: map(str, "ab"), "yield from stream"),
    "filter": (lambda: filter(None, "ab"), "yield from stream"),
    "zip": (lambda: zip("ab", "cd", strict=True), "yield from stream"),
    "itertools": (lambda: itertools.chain("ab"), "yield from stream"),
    "callable": (lambda: iter(input, ""), "yield from stream"),
    "csv": (lambda: csv.DictReader(["a"]), "yield from stream"),
    "first in a tuple": (lambda: (map(str, "ab"), 200), "yield from stream"),
    "last in a tuple": (lambda: (2, map(str, "ab")), "yield from stream"),
    "manager": (type("MessageStreamManager", (ExitStack,), {}), "enter the context manager"),
    "httpx": (lambda: pytest.importorskip("httpx").stream("GET", "/"), "enter the context manager"),
    "async manager": (asynccontextmanager(chunks), "enter the context manager"),
    "async generator": (chunks, "async for x in stream"),
    "async iterable": (ModelStream, "async for x in stream"),
    "flask": (lambda: flask_response(each for each in "ab"), "of the response"),
    "flask passthrough": (
        lambda: flask_response((each for each in "ab"), direct_passthrough=True),
        "of the response",
    ),
    "starlette": (lambda: starlette_response(chunks()), "of the response"),
    "starlette blocking": (lambda: starlette_response(map(str, "ab")), "of the response"),
}

COMPLETE: dict[str, Callable[[], Any]] = {
    "iterator of a list": lambda: iter([1]),
    "reversed list": lambda: reversed([1]),
    "tuple": lambda: ([1], 200),
    "future": Future,
    "fetched page": type("Page", (ModelStream,), {"__iter__": lambda self: iter([1])}),
    "client": type("StreamingClient", (ExitStack,), {}),
    "flask text": lambda: flask_response("text"),
    "flask list": lambda: flask_response(iter(["text"])),
    "flask file": sent_file,
    "starlette text": lambda: pytest.importorskip("starlette.responses").Response("text"),
    "starlette list": lambda: starlette_response(iter(["text"])),
    "starlette buffer": lambda: starlette_response(io.BytesIO(b"text")),
}


@pytest.mark.parametrize("kind", LAZY)
def test_a_lazy_result_is_refused_at_each_call(call: Call, kind: str) -> None:
    make, remedy = LAZY[kind]
    for _ in range(2):
        with pytest.raises(fencedlock.ConfigurationError, match=remedy):
            call(make())
    assert call("no stream") == "no stream"


def test_a_returned_coroutine_is_refused(call: Call) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="would run without the lock"):
        call(asyncio.sleep(0))


@pytest.mark.parametrize("kind", COMPLETE)
def test_a_complete_result_is_returned(call: Call, kind: str) -> None:
    result = COMPLETE[kind]()
    assert call(result) is result


def test_collections_files_and_cursors_are_returned(call: Call) -> None:
    with (
        tempfile.TemporaryFile() as file,
        tempfile.NamedTemporaryFile() as named,
        closing(sqlite3.connect(":memory:")) as database,
    ):
        files = [file, named, io.StringIO(), starlette_response(named), flask_response(named)]
        others = [database.execute("SELECT 1"), mock.MagicMock(), enum.Enum, ModelStream]
        for result in [None, [1], {1: 2}.keys(), range(3), b"text", *files, *others]:
            assert call(result) is result


DJANGO = """
import io, tempfile, django, django.conf, django.http, fencedlock

django.conf.settings.configure(INSTALLED_APPS=["django.contrib.contenttypes"])
django.setup()
from django.contrib.contenttypes.models import ContentType

fencedlock.configure("memory://")
for result in [
    ContentType.objects.all(),  # there is no database, so a query would fail
    django.http.HttpResponse(),
    django.http.FileResponse(io.BytesIO()),
    django.http.FileResponse(tempfile.NamedTemporaryFile()),
    django.http.StreamingHttpResponse(["text"]),
    django.http.StreamingHttpResponse(each for each in "ab"),
    ContentType.objects.iterator(),
]:
    try:
        fencedlock.exclusive("x")(lambda: result)()
        print("returned")
    except fencedlock.ConfigurationError:
        print("refused")
"""


def test_only_the_lazy_results_of_django_are_refused() -> None:
    pytest.importorskip("django")
    output = subprocess.check_output([sys.executable, "-c", DJANGO], text=True)
    assert output.split() == ["returned"] * 5 + ["refused"] * 2
