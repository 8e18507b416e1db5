from django.db import models


class Order(models.Model):
    id = models.BigAutoField(primary_key=True)
    paid = models.IntegerField(default=0)

    def __str__(self):
        return f"order {self.id}"
