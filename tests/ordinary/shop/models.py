# ruff: noqa: DJ008 - nobody reads the names of these objects
from django.db import models
from model_utils import FieldTracker
from model_utils.managers import InheritanceManager
from model_utils.models import SoftDeletableModel, TimeStampedModel
from mptt.models import MPTTModel, TreeForeignKey
from polymorphic.models import PolymorphicModel
from simple_history.models import HistoricalRecords
from treebeard.mp_tree import MP_Node


class Order(models.Model):
    paid = models.IntegerField(default=0)
    status = models.CharField(default="open")
    changed_at = models.DateTimeField(auto_now=True)


class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE, related_name="lines")
    quantity = models.IntegerField(default=1)


class Payment(PolymorphicModel):
    amount = models.IntegerField()


class CardPayment(Payment):
    captured = models.BooleanField(default=False)


class Ticket(TimeStampedModel, SoftDeletableModel):
    status = models.CharField(default="new")
    tracker = FieldTracker()


class Place(models.Model):
    name = models.CharField()
    objects = InheritanceManager()


class Warehouse(Place):
    pallets = models.IntegerField()


class Product(models.Model):
    price = models.IntegerField()
    history = HistoricalRecords()


class Category(MPTTModel):
    name = models.CharField()
    parent = TreeForeignKey("self", models.CASCADE, null=True, related_name="children")


class Folder(MP_Node):
    name = models.CharField()
