"""The cases that run a whole process: a short program, the commands, and pytest."""

import os
import subprocess
import sys
from functools import partial

from tests.tools.benchmarks.breadth.cases import Bench, Call, Calls, Cost, case
from tests.tools.benchmarks.breadth.locks import peer_locks

OURS = """
import sys, fencedlock
client = fencedlock.connect(sys.argv[1])
for name in sys.argv[2:]:
    with fencedlock.RLock(name, client=client):
        pass
"""

REDIS_PY = """
import sys, redis
driver = redis.Redis.from_url(sys.argv[1])
for name in sys.argv[2:]:
    with driver.lock(name, timeout=30):
        pass
"""

PSYCOPG = """
import sys, psycopg
driver = psycopg.connect(sys.argv[1], autocommit=True)
for name in sys.argv[2:]:
    driver.execute("SELECT pg_advisory_lock(hashtext(%s))", [name])
    driver.execute("SELECT pg_advisory_unlock(hashtext(%s))", [name])
"""

GRPC = """
import sys, grpc, google.protobuf.empty_pb2
driver = grpc.insecure_channel(sys.argv[1].removeprefix("etcd://"))
for name in 2 * sys.argv[2:]:
    driver.unary_unary("/etcdserverpb.KV/Put")(bytes([10, len(name)]) + name.encode())
"""

DRIVERS = {"redis": REDIS_PY, "etcd": GRPC, "postgresql": PSYCOPG}
BARE = {"redis": "a redis-py program", "etcd": "a gRPC program", "postgresql": "a psycopg program"}
BARE_REDIS = {"redis": BARE["redis"]}

PRINT_COST = "import time; print(time.monotonic(), time.process_time())"


def python(
    bench: Bench, *arguments: str, statuses: tuple[int, ...] = (0,), **variables: str
) -> str:
    """Run Python with the worker's fencedlock, and return its output."""
    command = [sys.executable, *arguments]
    env = os.environ | variables
    ended = subprocess.run(
        command, cwd=bench.folder, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    assert ended.returncode in statuses, ended.stdout + ended.stderr
    return ended.stdout


def program(bench: Bench, code: str, url: str) -> Call:
    return partial(python, bench, "-c", code, url, *bench.names)


def exit_of(bench: Bench, code: str, url: str) -> Cost:
    began = Cost.so_far()
    ended_at, cpu_seconds = map(
        float, python(bench, "-c", code + PRINT_COST, url, *bench.names).split()
    )
    return Cost.so_far().since(Cost(ended_at, began.cpu_seconds + cpu_seconds))


@case("a program: {} locks", (1, 300), BARE)
def short_program(bench: Bench) -> Calls:
    return program(bench, OURS, bench.url), program(bench, DRIVERS[bench.server], bench.url)


@case("a program: {} locks, on embedded://", (1, 300), BARE_REDIS)
def embedded_program(bench: Bench) -> Calls:
    """Each run starts the embedded server, while the floor's server is running already."""
    return program(bench, OURS, f"embedded://{bench.folder}"), program(bench, REDIS_PY, bench.url)


@case("a program's exit: after {} locks", (1, 300), BARE)
def exit_of_program(bench: Bench) -> Calls:
    theirs = partial(exit_of, bench, DRIVERS[bench.server], bench.url)
    return partial(exit_of, bench, OURS, bench.url), theirs


# --- the commands


def command(bench: Bench, *arguments: str, statuses: tuple[int, ...] = (0,)) -> Call:
    return partial(
        python, bench, "-m", "fencedlock", "--url", bench.url, *arguments, statuses=statuses
    )


def redis_program(bench: Bench, line: str) -> Call:
    code = f"import sys, redis; driver = redis.Redis.from_url(sys.argv[1]); {line}"
    return program(bench, code, bench.url)


@case("fencedlock run: {} names", (1, 100), BARE_REDIS)
def run(bench: Bench) -> Calls:
    line = (
        "import subprocess; locks = [driver.lock(name, timeout=30) for name in sys.argv[2:]]; "
        "[each.acquire() for each in locks]; subprocess.run('true'); "
        "[each.release() for each in locks]"
    )
    return command(bench, "run", *bench.names, "--", "true"), redis_program(bench, line)


def listing(arguments: list[str], bench: Bench) -> Calls:
    bench.hold(bench.connect(), bench.names)
    for lock in peer_locks(bench, bench.names):
        bench.enter_context(lock)
    line = f"print(driver.mget(driver.keys('{bench.prefix}*')))"
    return command(bench, *arguments, bench.prefix), redis_program(bench, line)


case("fencedlock ls: {} held", (1, 1000), BARE_REDIS)(partial(listing, ["ls"]))
case("fencedlock top: {} held", (1, 1000), BARE_REDIS)(partial(listing, ["top", "--count=1"]))


def on_free_lock(arguments: list[str], bench: Bench) -> Calls:
    """The commands have the status 1 if they find the lock free, or find a problem."""
    bench.hold(bench.connect(), bench.names)
    ours = command(bench, *(each.format(bench.name) for each in arguments), statuses=(0, 1))
    return ours, redis_program(bench, "driver.ping()")


for _arguments in ["show", "{}"], ["wait", "{}"], ["break", "--yes", "{}"], ["doctor"]:
    case(f"fencedlock {_arguments[0]}: beside {{}} held", (1, 1000), BARE_REDIS)(
        partial(on_free_lock, _arguments)
    )


@case("fencedlock demo", (1,), {"redis": "demo --unsafe"})
def demo(bench: Bench) -> Calls:
    return command(bench, "demo"), command(bench, "demo", "--unsafe", statuses=(0, 1))


# --- the pytest plugin

MARKED = """
import pytest

@pytest.mark.fencedlock("database")
@pytest.mark.parametrize("number", range({}))
def test_nothing(number):
    pass
"""

WITH_FILELOCK = """
import filelock, pytest

@pytest.fixture
def database():
    with filelock.FileLock("database.lock"):
        yield

@pytest.mark.parametrize("number", range({}))
def test_nothing(number, database):
    pass
"""


@case("pytest: {} marked tests", (1, 2000), {"memory": "filelock in a fixture"})
def marked_tests(bench: Bench) -> Calls:
    def suite(name: str, code: str, *options: str) -> Call:
        (bench.folder / name).write_text(code.format(bench.size))
        arguments = ["-m", "pytest", "-q", "-pno:cacheprovider", name, *options]
        return partial(python, bench, *arguments, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")

    plugin = ["-pfencedlock.testing._plugin", f"--fencedlock-url=embedded://{bench.folder}/locks"]
    return suite("test_ours.py", MARKED, *plugin), suite("test_theirs.py", WITH_FILELOCK)
