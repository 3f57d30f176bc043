from django.urls import path
from shop import export, incoming_webhooks

urlpatterns = [
    path("webhooks/billing", incoming_webhooks.receive),
    path("export/start", export.start),
    path("export/status", export.status),
    path("export/cancel", export.cancel),
]
