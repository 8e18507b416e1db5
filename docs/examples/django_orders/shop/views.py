import fencedlock
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST
from fencedlock.fencing.postgresql import PostgreSQLLockFence

from shop.models import Order

fence = PostgreSQLLockFence()


@require_POST
def pay(request, order_id):
    lock = fencedlock.FairLock(f"orders/{order_id}")
    with fence.transaction("default", lock.within(2)):
        order, _ = Order.objects.get_or_create(id=order_id)
        order.paid += int(request.POST["amount"])
        order.save()
    return JsonResponse({"paid": order.paid})


urlpatterns = [path("orders/<int:order_id>/pay", pay)]
