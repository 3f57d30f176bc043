from django.contrib.auth.decorators import login_required
from django.http import Http404, JsonResponse
from django.views.decorators.http import require_POST
from providers import storage

import celeriac
from shop.models import Order


@celeriac.task
def export_orders(user_id):
    orders = Order.objects.filter(user_id=user_id).order_by("pk")
    total = celeriac.step("count", orders.count)
    folder = celeriac.step_key("folder")

    def read(after):
        return orders.filter(pk__gt=after or 0)[:500]

    def write(batch):
        text = "".join(f"{order.pk},{order.cents}\n" for order in batch)
        storage.put(f"{folder}/parts/{batch[0].pk:020}", text)

    with celeriac.on_cancel("clean-up", storage.delete, folder):
        celeriac.for_each("orders", read, write, key=lambda order: order.pk, batch=500, total=total)
        celeriac.step("join", storage.join, f"{folder}/parts", f"{folder}/orders.csv")
        celeriac.step("delete-parts", storage.delete, f"{folder}/parts")
    return {"file": f"{folder}/orders.csv"}


def own_export(request):
    if "export" not in request.session:
        raise Http404
    return export_orders.AsyncResult(request.session["export"])


@login_required
@require_POST
def start(request):
    request.session["export"] = export_orders.delay(request.user.pk).id
    return status(request)


def status(request):
    result = own_export(request)
    info = result.result if result.successful() else None
    if not result.ready() and (progress := celeriac.Operator(result.app).progress(result.id)):
        info = {"done": progress.done, "total": progress.total}
    return JsonResponse({"state": result.state, "info": info})


@require_POST
def cancel(request):
    celeriac.Operator(export_orders.app).cancel(own_export(request).id)
    return status(request)
