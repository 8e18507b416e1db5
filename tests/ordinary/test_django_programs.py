"""Programs that use Django alone, including its admin."""

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

from asgiref.sync import async_to_sync, sync_to_async
from django.contrib import admin
from django.contrib.auth.models import User
from django.core import serializers
from django.core.paginator import Paginator
from django.db import IntegrityError, connections, transaction
from django.db.models import F
from django.forms import modelformset_factory
from django.http import JsonResponse
from django.urls import path

from fencedlock.fencing.django import DjangoFence
from tests.ordinary.shop.models import Line, Order
from tests.ordinary.shop.running import browser, checked, database
from tests.ordinary.twice import gives


def paid():
    return list(Order.objects.order_by("pk").values_list("paid", flat=True))


@gives([12, 0, 0], using=database)
def test_payments_from_a_thread_pool_all_count(locks):
    @locks.exclusive("orders/{order_id}")
    @transaction.atomic
    def pay(order_id):
        locks.fence(DjangoFence()).check("default", locks.assert_held(f"orders/{order_id}"))
        order = Order.objects.get(pk=order_id)
        order.paid += 1
        order.save()

    def job(order_id):
        with closing(connections["default"]):
            pay(order_id)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(job, [1] * 12))
    return paid()


@gives((302, [30, 0, 0], [4, 2]), using=database)
def test_the_admin_saves_an_order_with_its_inline_lines(locks):
    class Lines(admin.TabularInline):
        model = Line

    class OrderAdmin(admin.ModelAdmin):
        inlines = (Lines,)

        def changeform_view(self, request, object_id=None, *args, **kwargs):
            with checked(locks, f"orders/{object_id}"):
                return super().changeform_view(request, object_id, *args, **kwargs)

    site = admin.AdminSite()
    site.register(Order, OrderAdmin)
    form = {"paid": 30, "status": "paid", "lines-TOTAL_FORMS": 2, "lines-INITIAL_FORMS": 1}
    form |= {"lines-0-id": 1, "lines-0-quantity": 4, "lines-1-quantity": 2}
    with browser(path("admin/", site.urls)) as client:
        response = client.post("/admin/shop/order/1/change/", form)
    return response.status_code, paid(), [line.quantity for line in Line.objects.filter(order=1)]


@gives((302, [5, 0, 5]), using=database)
def test_an_admin_action_saves_the_selected_orders(locks):
    def credit(_admin, _request, queryset):
        with checked(locks, "orders"):
            for order in queryset:
                order.paid += 5
                order.save()

    site = admin.AdminSite()
    site.register(Order, actions=[credit])
    with browser(path("admin/", site.urls)) as client:
        form = {"action": "credit", "_selected_action": [1, 3]}
        return client.post("/admin/shop/order/", form).status_code, paid()


@gives("Ada", using=database)
def test_a_view_saves_the_logged_in_user_after_refreshing_it(locks):
    def rename(request):
        with checked(locks, f"users/{request.user.pk}"):
            request.user.refresh_from_db()
            request.user.first_name = request.POST["name"]
            request.user.save()
        return JsonResponse({})

    with browser(path("rename", rename)) as client:
        client.post("/rename", {"name": "Ada"})
    return User.objects.get().first_name


@gives([7, 0, 0], using=database)
def test_async_code_holds_the_lock_around_a_synchronous_transaction(locks):
    @sync_to_async
    @transaction.atomic
    def add_payment(token):
        locks.fence(DjangoFence()).check("default", token)
        order = Order.objects.get(pk=1)
        order.paid += 7
        order.save()

    async def pay():
        async with locks.asyncio.RLock("orders/1") as token:
            await add_payment(token)

    async_to_sync(pay)()
    return paid()


def pay_through_a_copy(locks, make_copy):
    with checked(locks, "orders/1"):
        draft = make_copy(Order.objects.get(pk=1))
        draft.paid += 6
        draft.save()
    return paid()


@gives([6, 0, 0], using=database)
def test_a_shallow_copy_of_a_freshly_loaded_order_is_saved(locks):
    return pay_through_a_copy(locks, copy.copy)


@gives([6, 0, 0], using=database)
def test_a_deep_copy_of_a_freshly_loaded_order_is_saved(locks):
    return pay_through_a_copy(locks, copy.deepcopy)


@gives([6, 0, 0], using=database)
def test_a_pickled_copy_of_a_freshly_loaded_order_is_saved(locks):
    return pay_through_a_copy(locks, lambda order: pickle.loads(pickle.dumps(order)))


@gives([0, 0, 0, 9], using=database)
def test_an_order_is_duplicated_by_clearing_its_primary_key(locks):
    with checked(locks, "orders"):
        order = Order.objects.get(pk=1)
        order.pk = None
        order._state.adding = True
        order.save()
        order.paid = 9
        order.save()
    return paid()


@gives([(1, 2), (1, 2), (1, 2)], using=database)
def test_prefetched_and_partly_loaded_objects_are_updated_in_bulk(locks):
    with checked(locks, "orders"):
        orders = list(Order.objects.only("status").prefetch_related("lines"))
        lines = [line for order in orders for line in order.lines.all()]
        for line in lines:
            line.order.paid += line.quantity
            line.quantity += 1
        Order.objects.bulk_update(orders, ["paid"])
        Line.objects.bulk_update(lines, ["quantity"])
    return list(Line.objects.values_list("order__paid", "quantity"))


@gives(["paying", "paid"], using=database)
def test_one_object_is_saved_in_two_transactions_under_one_lock(locks):
    fence = locks.fence(DjangoFence())
    statuses = []
    with locks.RLock("orders/1") as token:
        with transaction.atomic():
            fence.check("default", token)
            order = Order.objects.get(pk=1)
            order.status = "paying"
            order.save()
            transaction.on_commit(lambda: statuses.append(order.status))
        with transaction.atomic():
            fence.check("default", token)
            order.status = "paid"
            order.save()
    return [*statuses, Order.objects.get(pk=1).status]


@gives([3, 0, 0], using=database)
def test_an_old_object_saves_an_f_expression(locks):
    order = Order.objects.get(pk=1)
    with checked(locks, "orders/1"):
        order.paid = F("paid") + 3
        order.save(update_fields=["paid", "changed_at"])
    return paid()


@gives([8, 0, 0], using=database)
def test_a_transaction_goes_on_after_a_savepoint_is_rolled_back(locks):
    with checked(locks, "orders/1"):
        order = Order.objects.get(pk=1)
        with suppress(IntegrityError), transaction.atomic():
            Order.objects.create(pk=1)
        order.paid = 8
        order.save()
    return paid()


@gives([-10, 10, 0], using=database)
def test_a_transfer_checks_two_locks_before_it_reads(locks):
    both = locks.MultiLock([locks.RLock("orders/2"), locks.RLock("orders/1")])
    with both as tokens, transaction.atomic():
        for token in tokens:
            locks.fence(DjangoFence()).check("default", token)
        for order, amount in zip(Order.objects.order_by("pk")[:2], [-10, 10], strict=True):
            order.paid += amount
            order.save()
    return paid()


@gives([1, 2, 3, 4], using=database)
def test_an_import_uses_fixtures_formsets_and_upserts(locks):
    fixture = '[{"model": "shop.order", "pk": 4, "fields": {"paid": 4, "changed_at": "%s"}}]'
    form = {"form-TOTAL_FORMS": 1, "form-INITIAL_FORMS": 1, "form-0-id": 2, "form-0-paid": 2}
    with checked(locks, "orders"):
        Order.objects.update_or_create(pk=1, defaults={"paid": 1})
        modelformset_factory(Order, fields=["paid"])(form).save()
        Order.objects.bulk_create(
            [Order(pk=3, paid=3)],
            update_conflicts=True,
            update_fields=["paid"],
            unique_fields=["pk"],
        )
        for record in serializers.deserialize("json", fixture % "2026-01-01T00:00Z"):
            record.save()
    return paid()


@gives(([1, 2], True, 3), using=database)
def test_decorated_functions_return_a_page_and_a_query_set(locks):
    @locks.exclusive("orders")
    def open_orders():
        return Order.objects.filter(status="open").order_by("pk")

    @locks.exclusive("orders")
    def first_page():
        return Paginator(list(open_orders()), 2).page(1)

    page = first_page()
    return [order.pk for order in page], page.has_next(), open_orders().count()
