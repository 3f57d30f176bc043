from django.apps import AppConfig


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        # These modules connect signal receivers, which every process needs.
        from shop import reminder, search_index  # noqa: F401, PLC0415
