from django.db.models.signals import post_delete, post_save
from django.dispatch import receiver
from providers import index

import celeriac
from shop.models import Product


@receiver([post_save, post_delete], sender=Product)
def product_changed(instance, **kwargs):
    reindex.delay(instance.pk)


@celeriac.task
def reindex(product_ids):
    documents = list(Product.objects.filter(pk__in=product_ids).values("id", "name"))
    deleted = set(product_ids) - {document["id"] for document in documents}
    index.bulk(upsert=documents, delete=sorted(deleted))
