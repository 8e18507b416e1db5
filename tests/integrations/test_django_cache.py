"""Django's ``cache.clear()`` frees no lock."""

import hashlib
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from django.core.cache.backends import redis as django_redis

import fencedlock
from fencedlock._backends.redis.durability import survey
from fencedlock.contrib.django import LockMixin, RedisCache
from tests.support.waiting import eventually

DJANGOS = "django.core.cache.backends.redis.RedisCache"
REFUSAL = "cache 'pages' .* move the cache .* fencedlock.contrib.django.RedisCache"


class Sparing(RedisCache):
    pass


class Flushing(LockMixin, django_redis.RedisCache):
    pass


@pytest.fixture
def caches(monkeypatch):
    """The setting CACHES. Django itself can be configured only once in a process."""
    settings = SimpleNamespace(configured=True, CACHES={})
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    return settings.CACHES


def at(cache, port):
    location = cache["LOCATION"]
    if isinstance(location, str):
        location = location.format(port=port)
    elif isinstance(location, list):
        location = [each.format(port=port) for each in location]
    return {"BACKEND": DJANGOS, **cache, "LOCATION": location}


def takes_lock(client):
    with fencedlock.Lock("x", client=client):
        return True


@pytest.mark.parametrize(
    ("database", "cache"),
    [
        (0, {"LOCATION": "redis://127.0.0.1:{port}"}),
        (0, {"LOCATION": "rediss://joe:secret@LocalHost:{port}/"}),
        (0, {"LOCATION": "redis://[::1]:{port}/0", "OPTIONS": {"db": 3}}),
        (2, {"LOCATION": "redis://localhost:{port}/1?db=2"}),
        (2, {"LOCATION": "redis://localhost:{port}", "OPTIONS": {"db": "2"}}),
        (2, {"LOCATION": "redis://localhost:{port}/2,redis://replica/2"}),
        (2, {"LOCATION": ["redis://shard/2", "redis://localhost:{port}/2"]}),
        (0, {"LOCATION": "redis://localhost:{port}", "BACKEND": f"{__name__}.Flushing"}),
        (
            2,
            {
                "LOCATION": "redis://localhost:{port}",
                "BACKEND": "django_redis.cache.RedisCache",
                "OPTIONS": {"CONNECTION_POOL_KWARGS": {"db": 2}},
            },
        ),
    ],
)
def test_the_database_of_a_cache_is_refused(database, cache, caches, server, connect):
    pytest.importorskip("django_redis.cache")
    caches["pages"] = at(cache, server.port)
    with pytest.raises(fencedlock.BackendMisconfiguredError, match=REFUSAL):
        takes_lock(connect(f"redis://127.0.0.1:{server.port}/{database}"))


@pytest.mark.parametrize(
    "cache",
    [
        {"LOCATION": "redis://127.0.0.1:{port}/1"},
        {"LOCATION": "redis://127.0.0.1:{port}/0?db=1"},
        {"LOCATION": "redis://127.0.0.1:{port}", "OPTIONS": {"db": 1}},
        {"LOCATION": "redis://127.0.0.1:1/0"},
        {"LOCATION": "redis://cache.invalid:{port}/0"},
        {"LOCATION": "redis://127.0.0.1:{port}", "BACKEND": "fencedlock.contrib.django.RedisCache"},
        {"LOCATION": "redis://127.0.0.1:{port}", "BACKEND": f"{__name__}.Sparing"},
        {"LOCATION": "redis://127.0.0.1:{port}", "BACKEND": "not_installed.Cache"},
        {
            "LOCATION": "redis://127.0.0.1:{port}",
            "BACKEND": "django.core.cache.backends.locmem.LocMemCache",
        },
        {"LOCATION": "redis://:pass[word@127.0.0.1:{port}"},
        {"LOCATION": Path("cache")},
        {"LOCATION": None, "OPTIONS": None},
    ],
)
def test_a_cache_that_flushes_no_lock_is_accepted(cache, caches, own_server, connect):
    server = own_server()
    caches["pages"] = at(cache, server.port)
    assert takes_lock(connect(server.url))


def test_a_cache_on_the_same_socket_is_refused(caches, own_server, connect, short_folder):
    socket = short_folder / "cache.sock"
    own_server(unixsocket=str(socket))
    caches["pages"] = {"BACKEND": DJANGOS, "LOCATION": f"unix://{socket}?db=1"}
    assert takes_lock(connect(f"unix://{socket}"))
    with pytest.raises(fencedlock.BackendMisconfiguredError, match=REFUSAL):
        takes_lock(connect(f"unix://{socket}?db=1"))


def test_a_cache_behind_the_same_sentinels_is_refused(caches, own_server, connect):
    pytest.importorskip("django_redis.cache")
    service = own_server("sentinel").service
    caches["pages"] = {
        "BACKEND": "django_redis.cache.RedisCache",
        "LOCATION": f"redis://{service.name}/0",
        "OPTIONS": {"SENTINELS": [("localhost", service.sentinels[1].port)]},
    }
    assert takes_lock(connect(service.url.removesuffix("0") + "1"))
    with pytest.raises(fencedlock.BackendMisconfiguredError, match=REFUSAL):
        takes_lock(connect(service.url))


def test_a_client_that_was_used_before_django_was_set_up_is_refused_later(
    caches, own_server, connect, monkeypatch
):
    monkeypatch.setattr(survey, "SURVEY_SECONDS", 0.1)
    server = own_server()
    client = connect(server.url)

    def is_refused():
        try:
            return not takes_lock(client)
        except fencedlock.BackendMisconfiguredError:
            return True

    with fencedlock.Lock("held", client=client):
        caches["pages"] = {"BACKEND": DJANGOS, "LOCATION": server.url}
        eventually(is_refused)


def hashed(key, prefix, version):
    return f"pages/{hashlib.sha256(f'{prefix}{version}{key}'.encode()).hexdigest()}"


def hashed_if_long(key, prefix, version):
    return hashed(key, prefix, version) if len(key) > 200 else f"pages/short/{version}/{key}"


@pytest.mark.parametrize(
    ("options", "spares_strings"),
    [
        ({}, True),
        ({"KEY_PREFIX": "fencedlock"}, True),
        ({"KEY_PREFIX": "shop", "VERSION": "v7"}, True),
        ({"KEY_PREFIX": "[s]h?p\\*"}, True),
        ({"KEY_FUNCTION": hashed}, True),
        ({"KEY_FUNCTION": hashed_if_long}, True),
        ({"KEY_FUNCTION": lambda key, _prefix, _version: key}, False),
    ],
)
@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_our_cache_clears_only_its_own_keys(options, spares_strings, own_server, connect):
    server = own_server()
    client = connect(server.url, ttl=600)
    cache = RedisCache(server.url, options)
    with server.client() as raw:
        raw.set("shop:balance", 1)
        fencedlock.exclusive("kept", at_least=600, client=client)(lambda: None)()
        with cache.lock("own", timeout=600) as own:
            pass
        with fencedlock.Lock("held", client=client):
            before = set(raw.keys())
            assert any(key.endswith(b"last-token") for key in before)
            cache.set_many({f"page/{number}": number for number in range(2500)})
            cache.set("x" * 220, 1, version=2)
            assert own.acquire()
            assert cache.clear() is True
            assert set(raw.keys()) == before - (set() if spares_strings else {b"shop:balance"})
    cache._cache.get_client(write=True).connection_pool.disconnect()
