"""An upsert of an old Django object is checked only for the fields that it overwrites."""

from tests.support.django_bank import (  # noqa: F401
    Bank,
    bank,
    open_bank,
    refused,
    upsert,
)

# ruff: noqa: F811 - the fixtures are imported


def test_an_upsert_needs_a_refresh_only_of_its_update_fields(bank: Bank) -> None:
    account = bank.outdated()
    with bank.checked():
        account.refresh_from_db(fields=["note"])
        with refused("balance could"):
            upsert(bank, account)
    with bank.checked():
        account.refresh_from_db(fields=["balance"])
        account.balance += 1
        upsert(bank, account)
    assert bank.balance() == 11
