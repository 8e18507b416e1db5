"""A Django model behind a fence, for the tests of objects that were loaded too early."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from importlib import import_module
from typing import Any

import pytest
from django.db import connections, transaction

import fencedlock.asyncio
from fencedlock import ConfigurationError, FencingToken
from fencedlock.fencing.django import DjangoFence
from fencedlock.fencing.postgresql import PostgreSQLLockFence
from tests.fencing.stores import Database, django_alias
from tests.support.fixture_types import Connect


class Bank:
    """A database with one savings account, and a fence for that database."""

    def __init__(self, alias: str, fence: Any, client: fencedlock.Client) -> None:
        self.alias = alias
        self.fence = fence
        self.client = client
        self.models: Any = import_module("tests.fencing.django_models")
        fence.create(alias)
        with connections[alias].schema_editor() as editor:
            for model in self.models.Customer, self.models.Account, self.models.Savings:
                editor.create_model(model)
        self.accounts = self.rows("Account")
        self.rows("Savings").create(customer=self.rows("Customer").create())

    def rows(self, model: str) -> Any:
        return getattr(self.models, model).objects.db_manager(self.alias)

    def lock(self, name: str = "account") -> fencedlock.RLock:
        return fencedlock.RLock(name, client=self.client)

    @contextmanager
    def transaction(self, *tokens: FencingToken) -> Iterator[None]:
        with transaction.atomic(self.alias):
            for token in tokens:
                self.fence.check(self.alias, token)
            yield

    @contextmanager
    def checked(self) -> Iterator[None]:
        with self.lock() as token, self.transaction(token):
            yield

    def outdated(self, rows: Any = None) -> Any:
        """Load the account with a balance of 0, and let another holder deposit 10."""
        account = (self.accounts if rows is None else rows).get()
        self.accounts.update(balance=10)
        return account

    def balance(self) -> int:
        return int(self.accounts.earliest("pk").balance)


OpenBank = Callable[[str], Bank]


@pytest.fixture
def open_bank(
    new_database: Callable[[str], Database], connect: Connect, name: str
) -> Iterator[OpenBank]:
    client = connect(f"memory://{name.encode().hex()}")

    def make(kind: str) -> Bank:
        database_kind = kind.removesuffix("-locks")
        alias = django_alias(database_kind, new_database(database_kind))
        stack.callback(connections[alias].close)
        fence = DjangoFence() if kind == database_kind else PostgreSQLLockFence(client)
        return Bank(alias, fence, client)

    with ExitStack() as stack:
        yield make


@pytest.fixture
def bank(request: pytest.FixtureRequest, open_bank: OpenBank) -> Bank:
    return open_bank(getattr(request, "param", "sqlite"))


def refused(fields: str = "") -> AbstractContextManager[object]:
    return pytest.raises(ConfigurationError, match=f"was loaded before token .* its {fields}")


def deposit(account: Any, **options: Any) -> None:
    account.balance += 1
    account.save(**options)


def upsert(bank: Bank, account: Any) -> None:
    unique_fields = None if connections[bank.alias].vendor == "mysql" else ["id"]
    bank.accounts.bulk_create(
        [account], update_conflicts=True, update_fields=["balance"], unique_fields=unique_fields
    )
