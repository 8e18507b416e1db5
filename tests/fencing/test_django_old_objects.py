"""A checked Django transaction refuses to write an object that was loaded before the check."""

# ruff: noqa: F811 - fixtures are imported

import asyncio
import copy
import pickle
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django import test
from django.apps import apps
from django.db import connections, transaction
from django.db.models import FETCH_PEERS, F, signals
from django.utils import timezone
from django.utils.functional import SimpleLazyObject

import fencedlock.asyncio
from fencedlock import FencingToken
from tests.support.django_bank import Bank, OpenBank, bank, deposit, open_bank, refused, upsert  # noqa: F401

WRITES: dict[str, Callable[[Bank, Any], object]] = {
    "save": lambda _, account: account.save(),
    "update_fields": lambda _, account: account.save(update_fields=["balance"]),
    "asave": lambda _, account: async_to_sync(account.asave)(),
    "bulk_update": lambda bank, account: bank.accounts.bulk_update([account], ["balance"]),
    "bulk_update of a proxy": lambda bank, account: bank.accounts.bulk_update(
        [SimpleLazyObject(lambda: account)], ["balance"]
    ),
    "bulk_create": upsert,
}


@pytest.mark.parametrize(
    "bank", ["sqlite", "mysql", "postgresql", "postgresql-locks"], indirect=True
)
@pytest.mark.parametrize("write", WRITES)
def test_an_old_object_is_refused_until_it_is_refreshed(bank: Bank, write: str) -> None:
    account = bank.outdated()
    with refused("balance"), bank.checked():
        account.balance += 1
        WRITES[write](bank, account)
    assert bank.balance() == 10
    with bank.checked():
        account.refresh_from_db()
        account.balance += 1
        WRITES[write](bank, account)
    assert bank.balance() == 11


@pytest.mark.parametrize("model", ["Account", "Savings", "AccountProxy"])
def test_loading_or_refreshing_another_object_of_the_row_is_not_enough(
    bank: Bank, model: str
) -> None:
    twin = bank.rows(model).get()
    account = bank.outdated(bank.rows(model))
    with bank.checked():
        deposit(bank.rows(model).get())
        twin.refresh_from_db(from_queryset=bank.rows(model).select_for_update())
        deposit(twin)
        with refused():
            deposit(account)
    assert bank.balance() == 12


def test_a_partial_refresh_counts_only_for_its_fields(bank: Bank) -> None:
    account = bank.outdated()
    with bank.checked():
        account.refresh_from_db(fields=["note"])
        with refused("balance could"):
            deposit(account, update_fields=["balance", "note"])
        account.refresh_from_db(fields=["balance"])
        deposit(account, update_fields=["balance", "note"])
        with refused("changed, customer could"):
            account.save()
    assert bank.balance() == 11


def test_a_deferred_field_counts_from_the_moment_of_its_loading(bank: Bank) -> None:
    with_balance = bank.outdated(bank.accounts.only("balance"))
    without_balance = bank.accounts.only("id").get()
    with bank.checked():
        assert with_balance.note == ""
        with refused("balance could"):
            deposit(with_balance)
        deposit(without_balance)
        deposit(bank.accounts.defer("balance").get())
    assert bank.balance() == 12


def test_a_related_object_has_its_own_age(bank: Bank) -> None:
    joined = bank.accounts.select_related("customer")
    account = joined.get()
    customer = account.customer
    with bank.checked():
        account.refresh_from_db(fields=["customer"], from_queryset=joined)
        account.customer.save()
        with refused():
            customer.save()
        with refused():
            account.save()


@pytest.mark.parametrize(
    "make", [copy.copy, copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))]
)
def test_a_copy_is_as_current_as_its_original(make, bank, monkeypatch):
    monkeypatch.setattr(apps, "get_model", apps.get_registered_model)
    old = bank.outdated()
    with bank.lock() as token:
        with bank.transaction(token):
            undone = make(bank.accounts.get())
            transaction.set_rollback(True, bank.alias)
        with bank.transaction(token):
            for each in (make(old), undone):
                with refused(".*query cache"):
                    deposit(each)
            deposit(make(bank.accounts.get()))
    assert bank.balance() == 11


@pytest.mark.parametrize("bank", ["postgresql"], indirect=True)
def test_checked_transactions_share_one_receiver(bank):
    before = len(signals.post_init.receivers)

    def count_inside(name):
        with closing(connections[bank.alias]), bank.lock(name) as token, bank.transaction(token):
            return len(signals.post_init.receivers)

    with bank.checked(), ThreadPoolExecutor(1) as other:
        assert other.submit(count_inside, "other").result() == before + 1
        with refused():
            deposit(other.submit(bank.accounts.get).result())
        other.submit(connections.close_all).result()
    assert len(signals.post_init.receivers) == before


def test_an_object_from_a_cache_is_refused(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apps, "get_model", apps.get_registered_model)  # The app is not installed.
    with bank.checked():
        cached = pickle.dumps(bank.accounts.get())
    assert b"fencedlock" not in cached
    with refused(), bank.checked():
        deposit(pickle.loads(cached))


def test_expressions_and_timestamps_may_be_written_and_refresh_no_other_field(bank: Bank) -> None:
    customer = bank.rows("Customer").get()
    account = bank.outdated()
    with bank.checked():
        customer.last_login = timezone.now()
        customer.save(update_fields=["last_login"])
        account.balance = F("balance") + 1
        account.save(update_fields=["balance", "changed"])
        bank.accounts.bulk_update([account], ["balance"])
        with refused():
            account.save()
    assert bank.balance() == 11


@pytest.mark.parametrize("bank", ["sqlite", "postgresql", "mysql"], indirect=True)
def test_a_field_is_current_once_an_expression_was_saved_to_it(bank: Bank) -> None:
    account = bank.outdated()
    with bank.checked():
        account.balance = F("balance") + 1
        account.save(update_fields=["balance"])
        deposit(account, update_fields=["balance"])
        with refused("note could"):
            account.save(update_fields=["balance", "note"])
    assert bank.balance() == 12
    with refused("balance"), bank.checked():
        deposit(account, update_fields=["balance"])


def test_a_deferred_field_that_is_fetched_for_all_peers_is_current(bank: Bank) -> None:
    bank.accounts.create()
    rows = bank.accounts.defer("balance").fetch_mode(FETCH_PEERS)
    accounts = list(rows)
    fetched_early = list(rows.all())
    assert fetched_early[0].balance == 0
    bank.accounts.update(balance=10)
    with bank.checked():
        for account in accounts:
            deposit(account, update_fields=["balance"])
        with refused("balance"):
            deposit(fetched_early[1], update_fields=["balance"])
        with refused("note"):
            accounts[1].save(update_fields=["note"])
    assert list(bank.accounts.values_list("balance", flat=True)) == [11, 11]


def test_new_objects_may_be_saved_repeatedly(bank: Bank) -> None:
    single = bank.models.Account()
    in_bulk = bank.models.Account()
    clone = bank.accounts.get()
    clone.pk = None
    with bank.checked():
        single.save(using=bank.alias)
        bank.accounts.bulk_create([in_bulk])
        clone.save()
        for account in single, in_bulk, clone, bank.accounts.create():
            deposit(account)
    assert bank.accounts.filter(balance=1).count() == 4


def test_a_bulk_write_accepts_objects_that_queries_produce(bank: Bank) -> None:
    customers = bank.rows("Customer")
    with bank.checked():
        bank.accounts.bulk_create(bank.models.Account(customer=customers.create()) for _ in "ab")
        assert bank.accounts.bulk_update(bank.accounts.all(), ["balance"], batch_size=1) == 3


def test_each_bulk_update_of_the_same_objects_is_examined(bank: Bank) -> None:
    accounts = (bank.outdated(),)
    with refused("balance"), bank.checked():
        accounts[0].refresh_from_db(fields=["note"])
        bank.accounts.bulk_update(accounts, ["note"])
        bank.accounts.bulk_update(accounts, ["balance"])


def test_an_object_stays_current_for_later_transactions_with_the_same_tokens(bank: Bank) -> None:
    with bank.lock("outer") as outer:
        with bank.lock() as inner:
            with bank.transaction(outer, inner):
                account = bank.accounts.get()
            with bank.transaction(outer, inner):
                deposit(account)
        with refused(), bank.lock() as next_inner, bank.transaction(outer, next_inner):
            deposit(account)


def test_a_check_that_was_rolled_back_does_not_count(bank: Bank) -> None:
    with bank.lock() as token:
        with bank.transaction(token):
            account = bank.accounts.get()
            transaction.set_rollback(True, bank.alias)
        with refused(), bank.transaction(token):
            deposit(account)


def test_a_check_ends_with_its_savepoint_only_if_that_is_rolled_back(bank: Bank) -> None:
    old = bank.accounts.get()
    with transaction.atomic(bank.alias):  # as with ATOMIC_REQUESTS
        with bank.checked():
            transaction.set_rollback(True, bank.alias)
        old.save()
        too_early = bank.accounts.get()
        with bank.checked():
            account = bank.accounts.get()
        with refused(), transaction.atomic(bank.alias):
            deposit(too_early)
        deposit(account)
        with refused():
            deposit(old)


def test_an_async_view_may_run_its_transactions_in_different_threads(bank: Bank) -> None:
    def in_new_thread(token: FencingToken, action: Callable[[], Any]) -> Any:
        def run() -> Any:
            with connections[bank.alias].temporary_connection(), bank.transaction(token):
                return action()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(run).result()

    async def view() -> None:
        async with fencedlock.asyncio.Lock("account", client=bank.client) as token:
            account = await asyncio.to_thread(in_new_thread, token, bank.accounts.get)
            await asyncio.to_thread(in_new_thread, token, lambda: deposit(account))
            with refused():
                await asyncio.to_thread(in_new_thread, token, lambda: deposit(old))

    old = bank.outdated()
    asyncio.run(view())
    assert bank.balance() == 11


@pytest.mark.parametrize("bank", ["postgresql"], indirect=True)
def test_other_threads_are_not_affected(bank: Bank) -> None:
    def save_and_load() -> Any:
        with connections[bank.alias].temporary_connection():
            deposit(old)
            return bank.accounts.get()

    old = bank.accounts.get()
    with bank.checked(), ThreadPoolExecutor(1) as thread:
        from_other_connection = thread.submit(save_and_load).result()
        with refused():
            deposit(from_other_connection)
    assert bank.balance() == 1


def test_each_database_needs_its_own_check(bank: Bank, open_bank: OpenBank) -> None:
    other = open_bank("postgresql")
    from_replica = other.accounts.get()
    with bank.lock() as token, bank.transaction(token):
        deposit(from_replica)
        with refused():
            deposit(from_replica, using=bank.alias)
        account = bank.accounts.get()
        too_early = other.accounts.get()
        with other.transaction(token):
            deposit(account)
            deposit(other.accounts.get())
            with refused():
                deposit(too_early)


def test_a_transaction_without_atomic_refuses_too(bank: Bank) -> None:
    account = bank.outdated()
    transaction.set_autocommit(False, bank.alias)
    with bank.lock() as token:
        bank.fence.check(bank.alias, token)
        with refused():
            account.save()
        transaction.rollback(bank.alias)
    transaction.set_autocommit(True, bank.alias)


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_no_hook_outlasts_the_transaction(bank: Bank, is_rolled_back: bool) -> None:
    account = bank.accounts.get()
    with bank.checked(), bank.checked():
        transaction.on_commit(account.save, bank.alias)
        transaction.set_rollback(is_rolled_back, bank.alias)
    assert not signals.post_init.has_listeners(type(account))
    assert not signals.pre_save.has_listeners(type(account))
    assert connections[bank.alias].execute_wrappers == []
    deposit(account)


@pytest.mark.parametrize("bank", ["sqlite", "postgresql-locks"], indirect=True)
def test_a_test_case_refuses_the_same_objects_as_production(bank: Bank) -> None:
    @transaction.atomic(bank.alias)  # Each call enters the same Atomic object.
    def view(token: FencingToken, before: Callable[[], object], after: Callable[[], Any]) -> Any:
        before()
        bank.fence.check(bank.alias, token)
        return after()

    class Case(test.TestCase):
        databases = {bank.alias}  # noqa: RUF012 - Django's own declaration

        def runTest(self) -> None:
            old = bank.accounts.get()
            with bank.lock() as token:
                account = view(token, old.save, bank.accounts.get)
                view(token, old.save, account.save)
                old.refresh_from_db()
                with refused():
                    view(token, old.save, old.save)
            bank.accounts.bulk_update([old], ["balance"])
            with refused(), bank.checked():
                account.save()

    unittest.TestSuite([Case()]).debug()
