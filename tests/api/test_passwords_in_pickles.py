"""A pickle carries no password. Its receiver uses its own, and only for the same server."""

import asyncio
import multiprocessing
import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

import fencedlock
import fencedlock.asyncio
from fencedlock._client import logins
from fencedlock._client.client import config_of
from fencedlock._transport.urls import Address, Host, parsed
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.support.fixture_types import Connect
from tests.support.logins import SECRET, Login, login, on
from tests.support.pickled_locks import locks
from tests.support.waiting import collect_garbage

__all__ = ["login"]

REFUSAL = "a pickled lock or client carries no password.*configure.*FENCEDLOCK_URL"
LISTEN_URL = quote("postgresql://app:s3cr3t@127.0.0.1:2/shop", safe="")


class Vault:
    def __init__(self) -> None:
        self.password = SECRET

    def read(self) -> str:
        return self.password


def read_password() -> str:
    return SECRET


@pytest.fixture(autouse=True)
def _no_earlier_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logins, "_latest", {})
    monkeypatch.delenv("FENCEDLOCK_URL", raising=False)


def from_elsewhere(
    url: str, make: Callable[[fencedlock.Client], object] = lambda client: client, **settings: Any
) -> bytes:
    """Return a pickle whose client has left no trace in this process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logins, "_latest", {})
        patch.setattr("fencedlock._client.connect._by_origin", {})
        with fencedlock.connect(url, **settings) as client:
            return pickle.dumps(make(client))


def with_password(url: str) -> str:
    return url.replace("app@", f"app:{quote(SECRET, safe='')}@")


@pytest.mark.parametrize(
    ("url", "password"),
    [
        ("redis://:s3cr3t@127.0.0.1:1/0", None),
        (" VALKEY://app:%733cr3t@127.0.0.1:1\n", None),
        ("redis://127.0.0.1:1?password=s3cr3t", None),
        ("redis://127.0.0.1:1?%70assword=s3cr3t", None),
        ("rediss://127.0.0.1:1?ssl_password=s3cr3t", None),
        ("unix://:s3cr3t@/nowhere.sock", None),
        ("redis+sentinel://127.0.0.1:1/locks?sentinel_password=s3cr3t", None),
        ("rediss+sentinel://127.0.0.1:1/locks?sentinel_ssl_password=s3cr3t", None),
        ("redis+cluster://:s3cr3t@127.0.0.1:1,[::1]:2", None),
        ("redis+quorum://:s3cr3t@127.0.0.1:1,127.0.0.1:2,127.0.0.1:3", None),
        ("etcd://app:s3cr3t@127.0.0.1:1,127.0.0.1:2", None),
        ("postgresql://app:a?b#c@s3cr3t@127.0.0.1:1,127.0.0.1:2/shop", None),
        ("postgresql+asyncpg://127.0.0.1:1/shop?password=s3cr3t&sslpassword=s3cr3t", None),
        (f"postgresql://127.0.0.1:1/shop?listen_url={LISTEN_URL}", None),
        ("django://?password=s3cr3t", None),
        ("redis://:s3cr3t@127.0.0.1:1", read_password),
        ("redis://127.0.0.1:1", SECRET),
        ("redis://127.0.0.1:1", Vault().read),
        ("redis://127.0.0.1:1", partial(str, SECRET)),
        ("redis://127.0.0.1:1", lambda: SECRET),
    ],
)
def test_no_pickle_contains_a_password(url: str, password: Any, connect: Connect) -> None:
    if url.startswith("django"):
        pytest.importorskip("django")
    client = connect(url, password=password)
    things = [client, fencedlock.RLock("x", client=client)] if "quorum" in url else locks(client)
    for thing in things:
        packed = pickle.dumps(thing)
        assert b"3cr3t" not in packed
        assert b"3cr3t" not in pickle.dumps(pickle.loads(packed))
    assert pickle.loads(pickle.dumps(client)) is client


def test_a_pickled_fence_contains_no_password(connect: Connect) -> None:
    client = connect("postgresql://app:s3cr3t@127.0.0.1:1/shop")
    assert b"s3cr3t" not in pickle.dumps(PostgreSQLLockFence(client=client))


def test_a_password_function_of_the_main_module_is_left_out() -> None:
    """cloudpickle would copy such a function together with its variables."""
    program = """if True:
        import pickle, fencedlock
        def password():
            return "s3cr3t"
        client = fencedlock.connect("redis://127.0.0.1:1", password=password)
        assert b"__main__" not in pickle.dumps(client)
    """
    subprocess.run([sys.executable, "-c", program], check=True)


def test_the_name_of_an_importable_password_function_is_kept() -> None:
    with pickle.loads(from_elsewhere("redis://127.0.0.1:1", password=read_password)) as client:
        assert config_of(client).settings["password"] is read_password


@on("postgresql", "redis", "etcd", "sentinel", "cluster", "quorum")
def test_the_receiver_uses_its_own_password(
    login: Login, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    packed = from_elsewhere(with_password(login.url), namespace="shop")
    with pytest.raises(fencedlock.ConfigurationError, match=REFUSAL):
        pickle.loads(packed).ping()

    with monkeypatch.context() as patch:
        patch.setenv("FENCEDLOCK_URL", with_password(login.url))
        with pickle.loads(packed) as client:
            client.ping()

    own = connect(login.url, password=Vault().read)
    with pickle.loads(from_elsewhere(with_password(login.url), namespace="shop")) as client:
        with fencedlock.Lock("x", client=client):
            assert not own.inspect("x").locked
            assert connect(login.url, password=SECRET, namespace="shop").inspect("x").locked


@on("redis")
def test_a_pickle_outlives_its_client_in_the_same_process(login: Login) -> None:
    with fencedlock.connect(login.url, password=SECRET) as client:
        packed = pickle.dumps(client)
    del client
    collect_garbage()
    with pickle.loads(packed) as again:
        again.ping()


@pytest.mark.parametrize(
    ("own", "pickled"),
    [
        ("redis://app:own@127.0.0.1:1", "redis://app:x@127.0.0.1:2"),
        ("redis://app:own@127.0.0.1:1", "redis://app:x@127.0.0.2:1"),
        ("redis://app:own@127.0.0.1:1", "redis://other:x@127.0.0.1:1"),
        ("rediss://app:own@127.0.0.1:1", "redis://app:x@127.0.0.1:1"),
        ("redis://:own@127.0.0.1?port=1", "redis://:x@127.0.0.1?port=2"),
        ("redis://app@127.0.0.1:1", "redis://app:x@127.0.0.1:1"),
        ("unix://:own@/nowhere/a.sock", "unix://:x@/nowhere/b.sock"),
        ("redis+sentinel://:own@127.0.0.1:1/a", "redis+sentinel://:x@127.0.0.1:1/b"),
        ("etcd://app:own@127.0.0.1:1", "etcd://app:x@127.0.0.1:1,127.0.0.1:2"),
        ("postgresql://app:own@127.0.0.1:1", "postgresql://app:x@127.0.0.1:1?host=127.0.0.2"),
        ("postgresql://app:own@127.0.0.1:1", "postgresql://app:x@127.0.0.1:1?hostaddr=127.0.0.2"),
        ("postgresql://app:own@127.0.0.1:1", "postgresql://app:x@127.0.0.1:1?user=other"),
    ],
)
def test_a_password_is_not_used_for_another_server_or_user(
    own: str, pickled: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencedlock._client.connect._by_origin", {})
    connect(own)
    with pickle.loads(from_elsewhere(pickled)) as client:
        with pytest.raises(fencedlock.ConfigurationError, match=REFUSAL):
            client.ping()


@pytest.mark.parametrize(
    ("own", "pickled", "used"),
    [
        ("redis://:own@H/0?token_memory=60", "redis://:x@H?db=2", "redis://:own@H?db=2"),
        ("rediss://:own@H", "rediss://:x@H/1?ssl_cert_reqs=none", "rediss://:own@H/1"),
        (
            "redis+sentinel://H/a/0?sentinel_password=own",
            "redis+sentinel://H/a/1?sentinel_password=x",
            "redis+sentinel://H/a/1?sentinel_password=own",
        ),
        (
            "postgresql://:own@H/a?sslmode=verify-full&durable=false",
            "postgresql://:x@H/a?sslmode=disable&listen_url=postgresql://127.0.0.2",
            "postgresql://:own@H/a?sslmode=verify-full",
        ),
        (
            "postgresql://:own@H/a?listen_url=postgresql://H/a",
            "postgresql://:x@H/b",
            "postgresql://:own@H/b",
        ),
        ("postgresql://H/a?passfile=own", "postgresql://:x@H/a", "postgresql://H/a?passfile=own"),
    ],
)
def test_a_pickle_chooses_the_database_but_not_the_connection(
    own: str, pickled: str, used: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencedlock._client.connect._by_origin", {})
    own, pickled, used = (url.replace("H", "127.0.0.1:1") for url in (own, pickled, used))
    connect(own)
    with pickle.loads(from_elsewhere(pickled)) as client:
        assert parsed(config_of(client).url) == parsed(used)


def test_without_a_password_each_kind_of_lock_is_unpickled_and_refuses_to_work() -> None:
    packed = from_elsewhere("redis://nobody:x@127.0.0.1:1", lambda client: list(locks(client)))
    client, *things = pickle.loads(pickle.dumps(pickle.loads(packed)))

    async def use(thing: Any) -> None:
        if hasattr(thing, "campaign"):
            result = thing.campaign()
        else:
            result = getattr(thing, "write", thing).acquire()
        await result

    for thing in things:
        with pytest.raises(fencedlock.ConfigurationError, match=REFUSAL):
            if type(thing).__module__.startswith("fencedlock.asyncio"):
                asyncio.run(use(thing))
            else:
                use(thing).send(None)
    for call in (lambda: list(client.locks()), lambda: client.inspect("x")):
        with pytest.raises(fencedlock.ConfigurationError, match=REFUSAL):
            call()


POOL = """
import multiprocessing, os, sys
from pathlib import Path
import fencedlock

def password():
    return os.environ["TEST_PASSWORD"]

def attempt(lock):
    try:
        return "acquired" if lock.acquire(blocking=False) else "busy"
    except fencedlock.ConfigurationError as error:
        return str(error)

def arguments():
    import psutil
    return psutil.Process().cmdline()

context = multiprocessing.get_context(sys.argv[1])

class Worker(context.Process):
    def __init__(self, lock):
        self.lock = lock
        super().__init__()

    def run(self):
        print(attempt(self.lock))

if __name__ == "__main__":
    with context.Pool(1) as early_pool:
        clients = [
            fencedlock.connect(sys.argv[2], password=each, namespace=f"n{number}")
            for number, each in enumerate([password(), password, "wrong"])
        ]
        locks = [fencedlock.RLock("x", client=client) for client in clients[:2]]
        with locks[0], locks[1], context.Pool(1) as pool:
            print(*pool.map(attempt, locks), flush=True)
            assert password() not in " ".join(pool.apply(arguments))
            worker = Worker(locks[0])
            worker.start()
            worker.join()
            print(early_pool.apply(attempt, locks[:1]))
"""


@on("redis")
@pytest.mark.parametrize("method", multiprocessing.get_all_start_methods())
def test_a_worker_has_the_passwords_that_its_parent_had_when_it_started(
    method: str, login: Login, tmp_path: Path
) -> None:
    (tmp_path / "main.py").write_text(POOL)
    done = subprocess.run(
        [sys.executable, str(tmp_path / "main.py"), method, login.url],
        env={**os.environ, "TEST_PASSWORD": SECRET},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    in_pool, in_process, in_early_pool = done.stdout.splitlines()
    assert (in_pool, in_process) == ("busy busy", "busy")
    assert "carries no password" in in_early_pool


STORED = (
    b"(cfencedlock._base.locks\nunpickle_lock\np0\n(cfencedlock._sync.locks\nRLock\np1\nVx\np2\n"
    b"(dp3\nVttl\np4\nF30.0\nsVmax_hold\np5\nNsVon_lost\np6\nNsVraise_on_release_error\np7\nI01\n"
    b"sVclient\np8\ncfencedlock._client.pickling\nunpickle_client_of_lock\np9\n(V%b\np10\n(dp11\n"
    b"g4\nF30.0\nsVnamespace\np12\nVshop\np13\nsVoutage_timeout\np14\nF30.0\nsVsocket_timeout\n"
    b"p15\nF5.0\nsVtoken_memory\np16\nNsVmin_replicas\np17\nI0\nsVlock_delay\np18\nF0.0\n"
    b"sVquarantine\np19\nNsVmax_connections\np20\nNsg6\nNsVon_at_risk\np21\nNsVon_safe\np22\n"
    b"NsVpassword\np23\n%bsV1a64d9d26396dfba625d6e57952e5008\np24\ng2\ntp25\nRp26\nstp27\nRp28\n"
    b"cfencedlock._client.connect\nunpickle_client\np29\n(g10\ng11\ng24\ntp30\nRp31\ntp32\n."
)
"""A lock and its client from when pickles had passwords, with gaps for the URL and the password."""


@on("redis")
@pytest.mark.parametrize("place", ["nowhere", "url", "argument"])
def test_a_stored_pickle_of_an_earlier_version_still_works(place: str, login: Login) -> None:
    url = {"nowhere": login.server.url, "url": with_password(login.url), "argument": login.url}
    password = f"V{SECRET}\n" if place == "argument" else "N"
    lock, client = pickle.loads(STORED % (url[place].encode(), password.encode()))
    with client, lock:
        assert client.inspect("x").locked
        assert b"s3cr3t" not in pickle.dumps(lock)


TEXT = st.text(st.characters(codec="utf-8"), max_size=8)


@given(
    st.sampled_from(["redis", "postgresql"]),
    st.sampled_from([Host("", None), Host("h", 1), Host("::1", None)]),
    TEXT.filter(lambda user: "=" not in user),
    TEXT,
    TEXT.filter(lambda text: not {"=", "@"} & set(text)),
)
def test_an_address_can_be_written_as_a_url(
    scheme: str, host: Host, user: str, password: str, text: str
) -> None:
    address = Address(scheme, (host,), f"/{text}", user, password, {"name": text})
    again = parsed(address.url)
    assert (again.hosts, again.path, again.user) == (address.hosts, address.path, user)
    assert (again.password, again.options) == (password, address.options)
