"""DjangoFence: its app and migration, custom table names, and the portable SQL fallback."""

import io
from collections.abc import Callable

import pytest

from fencedlock import ConfigurationError, FencingToken, StaleTokenError
from tests.fencing.stores import Database, django_alias

OLD, NEW = FencingToken("accounts/a", 5), FencingToken("accounts/a", 6)


@pytest.fixture(params=["postgresql", "sqlite", "mysql"])
def alias(request: pytest.FixtureRequest, new_database: Callable[[str], Database]) -> str:
    return django_alias(request.param, new_database(request.param))


@pytest.fixture(autouse=True)
def _closed(alias: str) -> object:
    from django.db import connections

    yield
    connections[alias].close()


def test_the_migration_matches_the_fence_model(alias: str) -> None:
    from django.core.management import call_command
    from django.db import transaction

    from fencedlock.fencing.django import DjangoFence
    from fencedlock.fencing.django.models import Fence

    call_command("makemigrations", "fencedlock", check=True, dry_run=True, verbosity=0)
    printed = io.StringIO()
    call_command("sqlmigrate", "fencedlock", "0001", database=alias, stdout=printed)
    assert "CREATE TABLE" in printed.getvalue()
    call_command("migrate", "fencedlock", database=alias, verbosity=0)
    with transaction.atomic(using=alias):
        DjangoFence().check(alias, NEW)
    row = Fence.objects.using(alias).get(resource="accounts/a")
    assert (row.token_number, row.lock_name, str(row)) == (6, "accounts/a", "accounts/a: 6")
    assert not Fence.objects.using(alias).filter(resource="ACCOUNTS/A").exists()
    call_command("migrate", "fencedlock", "zero", database=alias, verbosity=0)


def test_check_works_with_a_custom_table_name(alias: str) -> None:
    from django.db import connections, transaction

    from fencedlock.fencing.django import DjangoFence

    fence = DjangoFence("app_fences")
    assert "app_fences" in fence.ddl(alias)
    fence.create(alias)
    fence.create(connections[alias])
    with transaction.atomic(using=alias):
        fence.check(connections[alias], NEW)
    with pytest.raises(StaleTokenError), transaction.atomic(using=alias):
        fence.check(alias, OLD)
    with pytest.raises(ConfigurationError, match=r"with transaction\.atomic\(\)"):
        fence.check(alias, NEW)


def test_ddl_creates_a_usable_fence_table(alias: str) -> None:
    from django.db import connections, transaction

    from fencedlock.fencing.django import DjangoFence

    fence = DjangoFence("made_by_hand")
    with connections[alias].cursor() as cursor:
        for statement in filter(str.strip, fence.ddl(alias).split(";")):
            cursor.execute(statement)
    with transaction.atomic(using=alias):
        fence.check(alias, NEW)


def test_an_unknown_database_vendor_falls_back_to_portable_sql(
    alias: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from django.db import connections, transaction

    from fencedlock.fencing.django import DjangoFence

    if connections[alias].vendor == "mysql":
        pytest.skip("its table keeps names as bytes, which only its own fence binds")
    monkeypatch.setattr(DjangoFence, "_dialects", {})
    fence = DjangoFence("plain")
    fence.create(alias)
    for token in (OLD, OLD, NEW):
        with transaction.atomic(using=alias):
            fence.check(alias, token)
    with pytest.raises(StaleTokenError) as caught, transaction.atomic(using=alias):
        fence.check(alias, OLD)
    assert caught.value.stored == 6
    with (
        pytest.raises(ConfigurationError, match="guarded by lock"),
        transaction.atomic(using=alias),
    ):
        fence.check(alias, FencingToken("other", 9), "accounts/a")


def test_invalid_table_names_and_aliases_are_rejected(alias: str) -> None:
    from fencedlock.fencing.django import DjangoFence

    with pytest.raises(ConfigurationError, match="does not support a schema"):
        DjangoFence("app.fences")
    with pytest.raises(ConfigurationError, match="only letters"):
        DjangoFence("a b")
    with pytest.raises(TypeError, match="alias"):
        DjangoFence().check(object(), NEW)  # type: ignore[arg-type]
    assert repr(DjangoFence("x")) == "DjangoFence('x')"


@pytest.mark.parametrize("alias", ["postgresql"], indirect=True)
def test_protect_ddl_requires_a_check_with_a_custom_fence_table(alias: str) -> None:
    from django.db import ProgrammingError, connections, transaction

    from fencedlock.fencing.django import DjangoFence

    fence = DjangoFence("app_fences")
    fence.create(alias)
    with connections[alias].cursor() as cursor:
        cursor.execute("CREATE TABLE shelves ()")
        cursor.execute(fence.protect_ddl("shelves"))
        with pytest.raises(ProgrammingError, match="passed no check"):
            cursor.execute("DELETE FROM shelves")
        with transaction.atomic(using=alias):
            fence.check(alias, NEW)
            cursor.execute("DELETE FROM shelves")
        cursor.execute(fence.unprotect_ddl("shelves"))
        cursor.execute("DELETE FROM shelves")
