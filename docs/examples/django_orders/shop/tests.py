from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from django.core.management import call_command
from django.db import connection
from django.test import Client, TestCase, TransactionTestCase
from fencedlock.testing import hold_elsewhere, lose

from shop import views
from shop.models import Order


def pay(amount):
    return Client().post("/orders/7/pay", {"amount": amount})


class PaymentTests(TestCase):
    def test_payments_add_up(self):
        assert pay(30).json() == {"paid": 30}
        assert pay(12).json() == {"paid": 42}

    def test_a_busy_order_is_not_paid(self):
        with hold_elsewhere("orders/7"):
            assert pay(30).status_code == 423

    def test_a_stale_write_is_refused(self):
        check = views.fence.check

        def check_too_late(using, token):
            lose(token.lock)  # as if the worker had been frozen
            check(using, token)

        with mock.patch.object(views.fence, "check", check_too_late):
            assert pay(30).status_code == 409
        assert not Order.objects.exists()

    def test_the_migrations_are_complete(self):
        call_command("makemigrations", check=True, verbosity=0)


class ConcurrentPaymentTests(TransactionTestCase):
    def test_no_payment_is_lost(self):
        def request(amount):
            try:
                return pay(amount).status_code
            finally:
                connection.close()

        with ThreadPoolExecutor(4) as threads:
            statuses = list(threads.map(request, [1] * 20))
        assert Order.objects.get().paid == statuses.count(200) > 0
