"""Another spelling of a name, a namespace or a URL selects the same locks, or is refused."""

import enum
import pickle
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import pytest

import fencedlock
from fencedlock.testing import _needs, one_of
from tests.support.fixture_types import Connect, ServerOf


class Name(str, enum.Enum):  # noqa: UP042 - unlike a StrEnum, it is formatted as Name.SHOP
    SHOP = "shop"


class Hidden(str):
    __slots__ = ()

    def __str__(self) -> str:
        return "hidden"


like_shop = pytest.mark.parametrize("shop", [Name.SHOP, Hidden("shop")], ids=["enum", "subclass"])


@like_shop
def test_a_subclass_of_str_names_the_same_lock_in_the_same_namespace(
    shop: str, family: str, server_of: ServerOf, connect: Connect
) -> None:
    url = server_of(family).url
    client = connect(url, namespace=shop)
    other = connect(url, namespace="shop")
    lock = fencedlock.Lock(shop, client=client)
    with lock as token:
        assert not fencedlock.Lock("shop", client=other).acquire(blocking=False)
        assert other.inspect(shop).locked
        assert [info.name for info in other.locks(shop)] == ["shop"]
    assert {type(lock.name), type(token.lock)} == {str}
    assert __name__.encode() not in pickle.dumps(lock)


@like_shop
def test_a_subclass_of_str_gives_the_same_tokens(shop: str, connect: Connect) -> None:
    assert type(fencedlock.FencingToken(shop, 1).lock) is str
    client = connect("memory://spellings")
    with fencedlock.Semaphore(shop, client=client).permit() as permit:
        assert permit.token.lock == "shop#slot0"
    with suppress(fencedlock.LockLostError), fencedlock.Semaphore("shop", client=client).permit():
        taken = client.force_release(shop)
    assert taken is not None
    assert taken.lock == "shop#slot0"


@like_shop
def test_a_subclass_of_str_names_the_same_resource_of_tests(
    shop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert _needs.fencedlock(shop, permits=2) == _needs.fencedlock("shop", permits=2)
    monkeypatch.setattr(pytest, "fixture", lambda function, scope: function)
    ours, theirs = (one_of(name, [1]).fencedlock_need_for("function") for name in (shop, "shop"))
    assert ours == theirs


def as_argument(namespace: str, monkeypatch: pytest.MonkeyPatch) -> object:
    return fencedlock.connect("memory://", namespace=namespace)


def in_url(namespace: str, monkeypatch: pytest.MonkeyPatch) -> object:
    return fencedlock.connect(f"memory://?namespace={quote(namespace)}")


def in_environment(namespace: str, monkeypatch: pytest.MonkeyPatch) -> object:
    monkeypatch.setenv("FENCEDLOCK_NAMESPACE", namespace)
    return fencedlock.connect("memory://")


Source = Callable[[str, pytest.MonkeyPatch], object]
every_source = pytest.mark.parametrize("source", [as_argument, in_url, in_environment])


@every_source
@pytest.mark.parametrize(
    "namespace", ['"shop"', "'shop'", "\u201cshop\u201d", " shop", "shop\xa0", "\ufeffshop", " "]
)
def test_a_namespace_with_outer_quotes_or_blanks_is_refused(
    namespace: str, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="a quote, a blank") as caught:
        source(namespace, monkeypatch)
    assert repr(namespace) in str(caught.value)


@every_source
def test_an_empty_namespace_is_refused(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="empty"):
        source("", monkeypatch)


@every_source
def test_a_namespace_can_have_inner_quotes_and_blanks(
    source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert source("joe's shop#1", monkeypatch)


@pytest.mark.parametrize("source", [in_url, in_environment])
@pytest.mark.parametrize("namespace", ["shop # production", "$TENANT", "$(TENANT)", "shop-$stage"])
def test_a_comment_or_a_variable_is_accepted_only_as_an_argument(
    namespace: str, source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert as_argument(namespace, monkeypatch)
    with pytest.raises(fencedlock.ConfigurationError, match="a comment or an unexpanded variable"):
        source(namespace, monkeypatch)


@pytest.mark.parametrize(
    "variable", ["FENCEDLOCK_NAMESPCE", "FENCED_LOCK_NAMESPACE", "fencelock_namespace"]
)
def test_a_misspelled_namespace_variable_is_refused(
    variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, "shop")
    with pytest.raises(fencedlock.ConfigurationError, match="rename it to FENCEDLOCK_NAMESPACE"):
        fencedlock.connect("memory://")
    assert in_environment("shop", monkeypatch)


def test_a_mistake_in_an_overridden_variable_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FENCEDLOCK_NAMESPACE", "")
    assert as_argument("shop", monkeypatch)
    assert in_url("shop", monkeypatch)


def test_other_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("FENCEDLOCK_NAMESPACE_OLD", "FENCEDLOCK_NAME", "FENCEDLOCK_SERVICE_PORT"):
        monkeypatch.setenv(variable, "x")
    assert fencedlock.connect("memory://")


@pytest.mark.parametrize("url", ['"redis://:s3cr3t@127.0.0.1:1/0"', " 'embedded://'\n"])
def test_a_url_in_quotes_is_refused(url: str) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="remove the quotes") as caught:
        fencedlock.connect(url)
    assert "s3cr3t" not in str(caught.value)


@pytest.mark.parametrize("database", ["", "1_0"])
@pytest.mark.parametrize("server", ["redis://127.0.0.1:1", "redis+sentinel://127.0.0.1:1/locks"])
def test_a_db_option_without_a_number_is_refused(server: str, database: str) -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="database number"):
        fencedlock.connect(f"{server}?db={database}")


def test_each_spelling_of_a_folder_selects_the_same_embedded_server(
    short_folder: Path, connect: Connect
) -> None:
    folder = short_folder / "spelled"
    spellings = [f"{folder}/", f"/{folder}", f"{folder}/../spelled/.", quote(str(folder))]
    with fencedlock.Lock("x", client=connect(f"embedded://{folder}")):
        for spelling in spellings:
            assert connect(f"EMBEDDED://{spelling}").inspect("x").locked
