"""connect() accepts the URL objects of SQLAlchemy, pydantic and urllib."""

import pickle
from collections.abc import Callable
from urllib.parse import urlsplit

import pytest

import fencedlock
from fencedlock._client.client import config_of
from fencedlock._transport.url_objects import unwrapped
from fencedlock._transport.urls import Host, parsed
from tests.support.fixture_types import Connect, ServerOf
from tests.support.told_secrets import SECRET, everything_told

pydantic = pytest.importorskip("pydantic")
sqlalchemy = pytest.importorskip("sqlalchemy")

WRAPPERS: dict[str, Callable[[str], object]] = {
    "URL": sqlalchemy.make_url,
    "AnyUrl": pydantic.AnyUrl,
    "Dsn": lambda url: (pydantic.RedisDsn if url[0] == "r" else pydantic.PostgresDsn)(url),
    "SecretStr": pydantic.SecretStr,
    "SecretBytes": lambda url: pydantic.SecretBytes(url.encode()),
    "Secret": lambda url: pydantic.Secret[pydantic.AnyUrl](pydantic.AnyUrl(url)),
    "SplitResult": urlsplit,
}

every_wrapper = pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)


@every_wrapper
@pytest.mark.parametrize("scheme", ["redis", "postgresql+asyncpg"])
def test_a_url_object_is_parsed_like_its_string(
    wrap: Callable[[str], object], scheme: str, connect: Connect
) -> None:
    url = f"{scheme}://joe:{SECRET}%40%2F%20+@h:1/0?namespace=a%20b%2Bc"
    client = connect(wrap(url))
    assert parsed(config_of(client).url) == parsed(url)
    assert SECRET not in repr(client)


@every_wrapper
def test_a_pickled_client_does_not_depend_on_the_url_class(
    wrap: Callable[[str], object], server_of: ServerOf, connect: Connect, name: str
) -> None:
    client = connect(wrap(server_of("postgresql").url))
    packed = pickle.dumps(client)
    client.close()
    assert b"pydantic" not in packed
    assert b"sqlalchemy" not in packed
    with pickle.loads(packed) as copy, fencedlock.Lock(name, client=copy):
        assert connect(server_of("postgresql").url).inspect(name).locked


def test_a_sqlalchemy_url_can_contain_special_characters() -> None:
    options = {"options": "-c search_path=a+b"}
    url = sqlalchemy.URL.create("postgresql", None, "***", "/run/pg", 5, "a?b#c", options)
    address = parsed(unwrapped(url))
    assert address.password == "***"
    assert address.hosts == (Host("/run/pg", 5),)
    assert address.path == "/a?b#c"
    assert address.options == options


def test_sqlalchemys_url_keeps_all_its_hosts() -> None:
    url = sqlalchemy.make_url("postgresql+psycopg://joe@/db?host=a:1&host=b:2")
    assert parsed(unwrapped(url)).options == {"host": "a,b", "port": "1,2"}


def test_a_masked_password_is_rejected_with_advice() -> None:
    of_sqlalchemy = str(sqlalchemy.make_url(f"postgresql://joe:{SECRET}@h/db"))
    for url in (of_sqlalchemy, f"redis://:{pydantic.SecretStr(SECRET)}@h"):
        with pytest.raises(fencedlock.ConfigurationError, match="pass the URL object itself"):
            fencedlock.connect(url)


def test_the_url_of_another_database_is_refused_without_its_password() -> None:
    with pytest.raises(fencedlock.ConfigurationError, match="unknown URL scheme") as caught:
        fencedlock.connect(sqlalchemy.make_url(f"mysql+pymysql://joe:{SECRET}@h/db"))
    assert SECRET not in everything_told(caught.value)
