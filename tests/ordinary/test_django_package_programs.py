"""Programs that use popular packages for Django's models in checked transactions."""

import factory
from django.urls import path
from rest_framework import pagination, serializers, viewsets
from simple_history.utils import bulk_update_with_history

from tests.ordinary.shop import models
from tests.ordinary.shop.running import browser, checked, database
from tests.ordinary.twice import gives


@gives((35, True), using=database)
def test_polymorphic_saves_a_child_from_a_query_of_the_base_class(locks):
    models.CardPayment.objects.create(amount=30)
    with checked(locks, "payments"):
        for payment in models.Payment.objects.all():
            payment.amount += 5
            payment.captured = True
            payment.save()
    return models.CardPayment.objects.values_list("amount", "captured").get()


@gives(True, using=database)
def test_polymorphic_saves_the_real_instance_of_a_base_object(locks):
    models.CardPayment.objects.create(amount=30)
    with checked(locks, "payments"):
        payment = models.Payment.objects.non_polymorphic().get().get_real_instance()
        payment.captured = True
        payment.save()
    return models.CardPayment.objects.get().captured


@gives(({"status": "new"}, "closed", 0), using=database)
def test_model_utils_tracks_and_soft_deletes_a_ticket(locks):
    models.Ticket.all_objects.create()
    with checked(locks, "tickets"):
        ticket = models.Ticket.available_objects.get()
        ticket.status = "closed"
        changes = ticket.tracker.changed()
        ticket.save(update_fields=["status"])
        ticket.delete()
    return changes, models.Ticket.all_objects.get().status, models.Ticket.available_objects.count()


@gives(11, using=database)
def test_model_utils_saves_a_selected_subclass(locks):
    models.Warehouse.objects.create(name="north", pallets=10)
    with checked(locks, "places"):
        warehouse = models.Place.objects.select_subclasses().get()
        warehouse.pallets += 1
        warehouse.save()
    return models.Warehouse.objects.get().pallets


@gives([30, 20, 10], using=database)
def test_simple_history_records_single_and_bulk_updates(locks):
    models.Product.objects.create(price=10)
    with checked(locks, "products"):
        product = models.Product.objects.get()
        product.price = 20
        product.save()
        product.price = 30
        bulk_update_with_history([product], models.Product, ["price"])
    return [version.price for version in product.history.all()]


@gives(10, using=database)
def test_simple_history_reverts_to_an_earlier_version(locks):
    product = models.Product.objects.create(price=10)
    product.price = 99
    product.save()
    with checked(locks, "products"):
        models.Product.objects.get().history.earliest().instance.save()
    return models.Product.objects.get().price


@gives(["tools", "saws", "blades"], using=database)
def test_mptt_moves_and_adds_nodes(locks):
    categories = models.Category.objects
    categories.create(name="saws", parent=categories.create(name="garden"))
    categories.create(name="tools")
    with checked(locks, "categories"):
        saws = categories.get(name="saws")
        saws.move_to(categories.get(name="tools"))
        categories.create(name="blades", parent=saws)
    return [each.name for each in categories.get(name="tools").get_descendants(include_self=True)]


@gives([("home", 1), ("photos", 2), ("2026", 3)], using=database)
def test_treebeard_moves_and_adds_nodes(locks):
    folders = models.Folder.objects
    folders.add_root({"name": "home"})
    folders.add_root({"name": "photos"})
    with checked(locks, "folders"):
        folders.add_child(folders.get(name="photos"), {"name": "2026"})
        folders.move(folders.get(name="photos"), folders.get(name="home"), "last-child")
    return list(folders.values_list("name", "depth"))


@gives([(20, 2), (20, 2)], using=database)
def test_factory_boy_creates_objects_and_saves_them_again(locks):
    class OrderFactory(factory.django.DjangoModelFactory):
        class Meta:
            model = models.Order
            skip_postgeneration_save = True

        @factory.post_generation
        def deposit(self, _create, _extracted):
            self.paid = 20
            self.save()

    class LineFactory(factory.django.DjangoModelFactory):
        class Meta:
            model = models.Line

        order = factory.SubFactory(OrderFactory)

    with checked(locks, "orders"):
        LineFactory.create_batch(2, quantity=2)
    return list(models.Line.objects.filter(pk__gt=3).values_list("order__paid", "quantity"))


class OrderSerializer(serializers.ModelSerializer):
    class Meta:
        model = models.Order
        fields = ("id", "paid")


class Orders(viewsets.ModelViewSet):
    queryset = models.Order.objects.order_by("pk")
    serializer_class = OrderSerializer
    pagination_class = pagination.LimitOffsetPagination


@gives(({"id": 2, "paid": 40}, 40), using=database)
def test_rest_framework_updates_an_order(locks):
    class LockedOrders(Orders):
        def update(self, request, pk, **options):
            with checked(locks, f"orders/{pk}"):
                return super().update(request, pk, **options)

    view = LockedOrders.as_view({"patch": "partial_update"})
    with browser(path("orders/<int:pk>", view)) as client:
        response = client.patch("/orders/2", {"paid": 40}, content_type="application/json")
    return response.json(), models.Order.objects.get(pk=2).paid


@gives((3, [{"id": 1, "paid": 0}]), using=database)
def test_a_limited_rest_framework_view_returns_a_page(locks):
    class LimitedOrders(Orders):
        @locks.limited("listings/{request.user.pk}", 2)
        def list(self, request):
            return super().list(request)

    with browser(path("orders", LimitedOrders.as_view({"get": "list"}))) as client:
        page = client.get("/orders?limit=1").json()
    return page["count"], page["results"]
