"""Django models for the fence tests. Import this module only after ``django_alias()``."""

# ruff: noqa: DJ008 - nobody prints these objects

from typing import Any

from django.db import models


class Customer(models.Model):
    name: Any = models.TextField(default="")
    last_login: Any = models.DateTimeField(null=True)

    class Meta:
        app_label = "bank"


class Account(models.Model):
    balance: Any = models.IntegerField(default=0)
    note: Any = models.TextField(default="")
    changed: Any = models.DateTimeField(auto_now=True)
    customer: Any = models.ForeignKey(Customer, models.CASCADE, null=True)

    class Meta:
        app_label = "bank"


class Savings(Account):
    rate: Any = models.IntegerField(default=0)

    class Meta:
        app_label = "bank"


class AccountProxy(Account):
    class Meta:
        app_label = "bank"
        proxy = True
