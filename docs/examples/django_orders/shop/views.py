import fencedlock
from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST
from fencedlock.fencing.postgresql import PostgreSQLLockFence

from shop.models import Order

fence = PostgreSQLLockFence()
RETRY = {"Retry-After": "1"}


def add_payment(token, order_id, amount):
    with transaction.atomic():
        fence.check("default", token)  # always check before you read
        order, _ = Order.objects.get_or_create(id=order_id)
        order.paid += amount
        order.save()
    return order.paid


@require_POST
def pay(request, order_id):
    amount = int(request.POST["amount"])
    # Every write is checked, so a loss after the commit is not an error.
    lock = fencedlock.FairLock(
        f"orders/{order_id}", raise_on_release_error=False
    )
    try:
        with lock.within(2) as token:
            paid = add_payment(token, order_id, amount)
    except fencedlock.AcquireTimeoutError:
        return JsonResponse({"error": "busy"}, status=423, headers=RETRY)
    except fencedlock.BackendUnavailableError:
        return JsonResponse({"error": "try again"}, status=503, headers=RETRY)
    except fencedlock.StaleTokenError, fencedlock.LockLostError:
        return JsonResponse({"error": "not saved"}, status=409)
    return JsonResponse({"paid": paid})


urlpatterns = [path("orders/<int:order_id>/pay", pay)]
