"""One ``atomic()`` never waits for a lock whose next holder would wait for its commit."""

import unittest
from contextlib import suppress

import pytest
from django import test
from django.db.transaction import atomic

import fencedlock
from fencedlock import ConfigurationError
from fencedlock.testing import hold_elsewhere
from tests.support.django_bank import bank, deposit, open_bank  # noqa: F401

# ruff: noqa: F811 - the fixtures are imported

on_each_database = pytest.mark.parametrize("bank", ["sqlite", "postgresql", "mysql"], indirect=True)


def pay(bank, lock=None):
    with bank.fence.transaction(bank.alias, bank.lock() if lock is None else lock):
        deposit(bank.accounts.get())


def refused():
    return pytest.raises(ConfigurationError, match="already checked and released lock 'account'")


@on_each_database
def test_the_second_acquisition_is_refused_before_the_wait(bank):
    with atomic(bank.alias):
        pay(bank)
        with hold_elsewhere("account", client=bank.client), refused():
            pay(bank, bank.lock().within(5))
    pay(bank)
    assert bank.balance() == 2


@pytest.mark.parametrize(
    "make",
    [
        lambda client: fencedlock.Lock("account", client=client),
        lambda client: fencedlock.RWLock("account", client=client).write,
        lambda client: fencedlock.Semaphore("account", 1, client=client).permit(),
        lambda client: fencedlock.MultiLock([fencedlock.RLock("account", client=client)]),
    ],
    ids=["Lock", "RWLock", "Semaphore", "MultiLock"],
)
def test_each_kind_of_lock_is_refused(make, bank):
    with atomic(bank.alias):
        pay(bank, make(bank.client))
        with refused():
            pay(bank, make(bank.client))
    assert bank.balance() == 1


def test_a_held_lock_and_other_locks_are_accepted(bank):
    with atomic(bank.alias), bank.lock() as token:
        pay(bank)
        pay(bank)
        pay(bank, token)
        pay(bank, bank.lock("other"))
    assert bank.balance() == 4


@on_each_database
@pytest.mark.parametrize("earlier", [[], ["first"]])
def test_a_statement_that_was_rolled_back_can_be_retried(earlier, bank):
    with atomic(bank.alias):
        for name in earlier:
            pay(bank, bank.lock(name))
        with suppress(KeyError), atomic(bank.alias):
            pay(bank)
            pay(bank, bank.lock("other"))
            raise KeyError
        pay(bank)
        with refused():
            pay(bank)
    assert bank.balance() == len(earlier) + 1


@pytest.mark.parametrize("bank", ["postgresql-locks"], indirect=True)
def test_the_fence_of_locks_in_the_same_database_needs_no_refusal(bank):
    with atomic(bank.alias):
        pay(bank)
        pay(bank)
    assert bank.balance() == 2


def test_a_test_case_refuses_the_same_as_production(bank):
    class Case(test.TestCase):
        databases = {bank.alias}  # noqa: RUF012 - Django's own declaration

        def runTest(self):
            pay(bank)
            pay(bank)
            with atomic(bank.alias):
                pay(bank)
                with refused():
                    pay(bank)
            for _ in range(2):
                with atomic(bank.alias, savepoint=False):  # as in Model.delete()
                    pay(bank)
            assert bank.balance() == 5

    unittest.TestSuite([Case()]).debug()
