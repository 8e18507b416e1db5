"""A decorated function that returns a stream gets one warning. Other results get none."""

from __future__ import annotations

import asyncio
import enum
import io
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, closing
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


@pytest.fixture(params=["def", "async def"])
def call(request: pytest.FixtureRequest, connect: Connect, name: str) -> Call:
    """Returns its argument from a function with two decorators."""
    client = connect("memory://")
    outer = fencedlock.exclusive(f"{name}/outer", client=client)
    inner = fencedlock.limited(name, 2, client=client)
    if request.param == "def":
        return outer(inner(lambda result: result))

    @outer
    @inner
    async def identity(result: object) -> object:
        return result

    return lambda result: asyncio.run(identity(result))


@pytest.mark.parametrize(
    ("make", "remedy"),
    [
        (lambda: (each for each in "ab"), "yield from stream"),
        (lambda: map(str, "ab"), "yield from stream"),
        (lambda: (map(str, "ab"), 200), "yield from stream"),
        (type("MessageStreamManager", (ExitStack,), {}), "with its context manager"),
        (chunks, "async for item in stream"),
        (ModelStream, "async for item in stream"),
        (lambda: pytest.importorskip("flask").Response(each for each in "ab"), "of the response"),
        (
            lambda: pytest.importorskip("starlette.responses").StreamingResponse(chunks()),
            "of the response",
        ),
    ],
    ids=[
        "generator",
        "iterator",
        "tuple",
        "manager",
        "async generator",
        "async iterable",
        "flask",
        "starlette",
    ],
)
def test_a_stream_causes_one_warning(call: Call, make: Callable[[], Any], remedy: str) -> None:
    stream = make()
    assert call("no stream") == "no stream"
    with pytest.warns(RuntimeWarning, match=remedy) as caught:
        assert [call(stream), call(stream)] == [stream, stream]
    assert len(caught) == 1


@pytest.mark.filterwarnings("error")
def test_other_results_cause_no_warning(call: Call) -> None:
    with (
        tempfile.TemporaryFile() as file,
        tempfile.NamedTemporaryFile() as named,
        closing(sqlite3.connect(":memory:")) as database,
    ):
        files = [file, named, io.StringIO()]
        others = [database.execute("SELECT 1"), mock.MagicMock(), enum.Enum, ModelStream]
        for result in [None, [1], {1: 2}.keys(), range(3), b"text", *files, *others]:
            assert call(result) is result


DJANGO = """
import io, warnings, django, django.conf, django.http, fencedlock

django.conf.settings.configure(INSTALLED_APPS=["django.contrib.contenttypes"])
django.setup()
from django.contrib.contenttypes.models import ContentType

fencedlock.configure("memory://")
for result in [
    ContentType.objects.all(),  # there is no database, so a query would fail
    django.http.HttpResponse(),
    django.http.FileResponse(io.BytesIO()),
    django.http.StreamingHttpResponse(each for each in "ab"),
]:
    with warnings.catch_warnings(record=True) as caught:
        fencedlock.exclusive("x")(lambda: result)()
    print(len(caught))
"""


def test_only_a_streaming_django_response_causes_a_warning() -> None:
    pytest.importorskip("django")
    output = subprocess.check_output([sys.executable, "-c", DJANGO], text=True)
    assert output.split() == ["0", "0", "0", "1"]
