"""Process pool workers inherit the settings of configure(), or get an error that names the fix."""

# ruff: noqa: F811 - fixtures are imported

import multiprocessing
from pathlib import Path

import pytest

from tests.support.pool_scripts import (
    Script,
    script,  # noqa: F401
)

METHODS = multiprocessing.get_all_start_methods()


every_method = pytest.mark.parametrize("method", METHODS)
without_fork = pytest.mark.parametrize("method", [each for each in METHODS if each != "fork"])


@every_method
def test_a_worker_uses_the_namespace_of_its_parent(method: str, script: Script) -> None:
    main = """
        fencedlock.configure(namespace="shop")
        with context.Pool(1) as pool:
            with lock:
                print(pool.apply(attempt))
            print(pool.apply(attempt))
    """
    assert script.run(method, main) == "busy\nacquired"


@every_method
def test_a_worker_needs_no_environment_variable(method: str, script: Script) -> None:
    del script.variables["FENCEDLOCK_URL"]
    assert script.run(method, "use_shop(); contend()") == "busy"


@without_fork
def test_the_worker_of_a_worker_inherits_the_settings(method: str, script: Script) -> None:
    assert script.run(method, "use_shop(); contend(in_worker, attempt)") == "busy"


@without_fork
def test_a_process_gets_the_settings_at_its_start(method: str, script: Script) -> None:
    main = """
        worker = context.Process(target=report)
        use_shop()
        with lock:
            worker.start()
            worker.join()
    """
    assert script.run(method, main, at_import="def report(): print(attempt())") == "busy"


@without_fork
def test_a_second_pool_gets_the_current_environment(method: str, script: Script) -> None:
    main = """
        in_worker(int)
        os.environ["FENCEDLOCK_NAMESPACE"] = "shop"
        with context.Pool(1) as pool, lock:
            print(pool.apply(attempt))
    """
    assert script.run(method, main) == "busy"


@without_fork
@pytest.mark.parametrize("at_import", ["fencedlock.configure(URL)", "lock.locked()"])
def test_the_import_of_the_main_module_does_not_undo_later_settings(
    method: str, at_import: str, script: Script
) -> None:
    assert script.run(method, "use_shop(); contend()", at_import=at_import) == "busy"


APPLICATION = """
from tasks import *
fencedlock.configure(URL)

def work():
    return attempt()
"""


@without_fork
def test_the_import_of_a_task_does_not_undo_later_settings(method: str, script: Script) -> None:
    (script.folder / "application.py").write_text(APPLICATION)
    main = "import application; use_shop(); contend(application.work)"
    assert script.run(method, main) == "busy"


@without_fork
@pytest.mark.parametrize("at_import", ["", "import application"])
def test_an_import_with_a_random_namespace_needs_a_later_configure(
    method: str, at_import: str, script: Script
) -> None:
    source = APPLICATION.replace("(URL)", "(URL, namespace=os.urandom(8).hex())")
    (script.folder / "application.py").write_text(source)
    main = "import application; contend(application.work); use_shop(); contend(application.work)"
    error, after_configure = script.run(method, main, at_import=at_import).splitlines()
    assert "application.py:3 selects another server or namespace" in error
    assert after_configure == "busy"


def test_a_worker_does_not_import_fencedlock_if_nothing_is_configured(script: Script) -> None:
    source = """if __name__ == "__main__":
        import tasks
        print(tasks.in_worker(eval, "'fencedlock' in __import__('sys').modules"))
    """
    assert script.run_source("spawn", source) == "False"


IMPORTING = """
def imported(then=attempt):
    attempt()
    import application
    return then()

def nested():
    return in_worker(attempt)

def use_own():
    fencedlock.configure(URL, namespace="own")
"""


@every_method
def test_an_import_in_a_worker_cannot_select_other_locks(method: str, script: Script) -> None:
    (script.folder / "application.py").write_text(APPLICATION)
    main = """
        use_shop()
        contend(imported)
        contend(imported, nested)
        contend(imported, initializer=use_shop)
        contend(imported, initializer=use_own)
        fencedlock.configure(URL, ttl=7)
        contend(imported)
    """
    error, nested, *others = script.run(method, main, at_import=IMPORTING).splitlines()
    assert "application.py:3 selects another server or namespace" in error
    assert " fencedlock' instead of " in error
    assert nested == error
    assert others == ["busy", "acquired", "busy"]


@every_method
def test_an_import_is_recognized_whatever_its_functions_are_called(
    method: str, script: Script
) -> None:
    """``multiprocessing`` starts a worker in a function that is called ``_bootstrap``."""
    source = "from tasks import *\ndef _bootstrap(): fencedlock.configure(URL)\n_bootstrap()"
    (script.folder / "application.py").write_text(source)
    error = script.run(method, "use_shop(); contend(imported)", at_import=IMPORTING)
    assert "selects another server or namespace" in error


@every_method
def test_an_import_does_not_undo_the_initializer_of_an_unconfigured_parent(
    method: str, script: Script
) -> None:
    (script.folder / "application.py").write_text(APPLICATION)
    main = """
        with fencedlock.Lock(lock.name, client=fencedlock.connect(URL, namespace="shop")):
            print(in_worker(imported, initializer=use_shop))
    """
    assert script.run(method, main, at_import=IMPORTING) == "busy"


@pytest.mark.skipif("forkserver" not in METHODS, reason="needs a fork server")
def test_a_preloaded_module_cannot_select_other_locks(script: Script) -> None:
    (script.folder / "application.py").write_text(APPLICATION)
    main = "context.set_forkserver_preload(['application']); use_shop(); contend()"
    assert "application.py:3 selects another server" in script.run("forkserver", main)


@pytest.mark.skipif("fork" not in METHODS, reason="needs fork")
def test_an_initializer_may_configure_a_worker_that_an_import_has_forked(script: Script) -> None:
    source = "from tasks import *\nfencedlock.configure(URL)\ncontend(initializer=use_shop)"
    (script.folder / "application.py").write_text(source)
    assert script.run("fork", "import application") == "acquired"


def test_client_objects_are_compared_by_their_database(script: Script) -> None:
    at_import = """
        import redis
        ready = redis.Redis.from_url(URL)
        ready.connection_pool.connection_kwargs["db"] = int(os.environ.get("TEST_DB", "0"))
        fencedlock.configure(ready)
    """
    main = "os.environ['TEST_DB'] = '1'; contend()"
    assert "/1 fencedlock' instead of " in script.run("spawn", main, at_import=at_import)


@pytest.mark.skipif("forkserver" not in METHODS, reason="needs a fork server")
def test_the_old_variables_of_a_fork_server_cannot_select_another_database(script: Script) -> None:
    pytest.importorskip("psycopg", exc_type=ImportError)
    script.variables["PGDATABASE"] = "old"
    main = """
        in_worker(int)
        os.environ["PGDATABASE"] = "new"
        fencedlock.configure("postgresql://app:S3cret@127.0.0.1:1")
        print(in_worker(attempt))
    """
    error = script.run("forkserver", main)
    assert "dbname=old fencedlock' instead of " in error
    assert "S3cret" not in error


SETTING_UP = """
import django
from django.apps import AppConfig
from django.conf import settings

class Shop(AppConfig):
    name, path = "tasks", "."

    def ready(self):
        fencedlock.configure(URL)

settings.configure(INSTALLED_APPS=[f"{__name__}.Shop"])
"""


def test_setting_up_django_in_a_worker_cannot_select_other_locks(script: Script) -> None:
    pytest.importorskip("django")
    main = """
        django.setup()
        contend(initializer=django.setup)
        use_shop()
        contend(initializer=django.setup)
    """
    same, other = script.run("spawn", main, at_import=SETTING_UP).splitlines()
    assert same == "busy"
    assert "django.setup() selects another server or namespace" in other


@every_method
def test_an_initializer_overrides_the_parent(method: str, script: Script) -> None:
    main = "use_shop(); fencedlock.configure(URL); contend(initializer=use_shop)"
    assert script.run(method, main) == "acquired"


@without_fork
def test_callbacks_are_inherited(method: str, script: Script) -> None:
    at_import = """
        import threading
        told = threading.Event()

        def on_lost(lock, reason):
            told.set()

        def work(client):
            assert client is fencedlock.default_client()
            lock.acquire()
            client.force_release(lock.name)
            return told.wait(60)
    """
    main = """
        client = fencedlock.configure(URL, ttl=3, on_lost=on_lost)
        print(in_worker(work, client))
    """
    assert script.run(method, main, at_import=at_import) == "True"


OBSTACLES = {
    "redis.Redis.from_url(URL)": "a client object instead of a URL",
    "URL, on_lost=lambda lock, reason: None": "on_lost is not a module-level function",
    "URL, on_safe=[].append": "on_safe is not a module-level function",
    "URL, on_lost=only_in_main": "can't import one of their functions",
}


@pytest.mark.parametrize("arguments", OBSTACLES)
def test_settings_that_cannot_be_inherited_raise_an_error(arguments: str, script: Script) -> None:
    main = f"""
        import redis
        def only_in_main(lock, reason): pass
        fencedlock.configure({arguments}, namespace="shop")
        contend()
        contend(initializer=use_shop)
    """
    error, with_initializer = script.run("spawn", main).splitlines()
    assert OBSTACLES[arguments] in error
    assert "call fencedlock.configure() in the worker" in error
    assert with_initializer == "busy"


@without_fork
@pytest.mark.parametrize("arguments", list(OBSTACLES)[:2])
def test_uninheritable_settings_work_if_configured_at_module_level(
    method: str, arguments: str, script: Script
) -> None:
    at_import = f"import redis; fencedlock.configure({arguments}, namespace='shop')"
    assert script.run(method, "contend()", at_import=at_import) == "busy"


def test_a_second_client_object_is_not_mistaken_for_the_first(script: Script) -> None:
    at_import = "import redis; fencedlock.configure(redis.Redis(port=1))"
    main = "fencedlock.configure(redis.Redis.from_url(URL)); contend()"
    assert "can't inherit" in script.run("spawn", main, at_import=at_import)


CONFIGURED_TOO_LATE = """
with context.Pool(1) as pool:
    use_shop()
    use_shop()
    print(pool.apply(attempt))
"""


@every_method
def test_configure_warns_about_running_workers(method: str, script: Script) -> None:
    script.run(method, CONFIGURED_TOO_LATE)
    assert script.log.count("call configure() before you start them") == 1


@every_method
def test_a_worker_started_before_configure_raises_a_helpful_error(
    method: str, script: Script
) -> None:
    del script.variables["FENCEDLOCK_URL"]
    assert "before the parent starts its workers" in script.run(method, CONFIGURED_TOO_LATE)


def test_a_spawned_worker_of_billiard_inherits_the_settings(script: Script) -> None:
    pytest.importorskip("billiard")
    main = """
        import billiard
        use_shop()
        with lock:
            worker = billiard.get_context("spawn").Process(target=report)
            worker.start()
            worker.join()
    """
    assert script.run("spawn", main, at_import="def report(): print(attempt())") == "busy"


@every_method
@pytest.mark.parametrize("place", ["main", "import", "environment"])
def test_memory_is_refused_in_a_worker(method: str, place: str, script: Script) -> None:
    code = {"main": "", "import": "", place: "fencedlock.configure('memory://')"}
    if place == "environment":
        script.variables["FENCEDLOCK_URL"] = "memory://"
    main = f"{code['main']}\nprint(in_worker(attempt))"
    assert "work only within one process" in script.run(method, main, at_import=code["import"])


@every_method
def test_per_worker_gives_each_worker_its_own_locks(method: str, script: Script) -> None:
    main = "fencedlock.configure('memory://?per_worker=true'); contend()"
    assert script.run(method, main, at_import="use_memory()") == "acquired"


@every_method
def test_a_memory_lock_passed_to_a_worker_raises_on_use(method: str, script: Script) -> None:
    main = """
        use_memory()
        with ProcessPoolExecutor(1, context) as pool:
            print(pool.submit(lock.locked).exception())
    """
    assert "work only within one process" in script.run(method, main)


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="needs /proc")
def test_memory_is_refused_after_a_fork_that_precedes_the_import(script: Script) -> None:
    script.variables["FENCEDLOCK_URL"] = "memory://"
    source = "import os\nif os.fork(): os.wait()\nimport tasks\nprint(tasks.attempt())"
    child, parent = script.run_source("fork", source).splitlines()
    assert "work only within one process" in child
    assert parent == "acquired"


IN_INTERPRETER = """
from concurrent.futures import InterpreterPoolExecutor
use_shop()
with lock, InterpreterPoolExecutor(1, initializer={}) as pool:
    print(pool.submit(attempt).result())
"""


@pytest.mark.parametrize(
    ("initializer", "expected"),
    [
        ("None", "call fencedlock.configure() in the worker"),
        ("use_shop", "busy"),
        ("fencedlock.configure", "acquired"),
        ("use_memory", "work only within one process"),
    ],
)
def test_a_subinterpreter_needs_its_own_configure_and_a_server(
    initializer: str, expected: str, script: Script
) -> None:
    assert expected in script.run("spawn", IN_INTERPRETER.format(initializer))
