from unittest import mock

from django.db import transaction
from providers import index
from shop.models import Product
from shop.search_index import reindex

import celeriac
from tests.base import RecipeTest


def save(pk, name):
    Product(pk=pk, name=name).save()


class SearchIndexTests(RecipeTest):
    def test_a_burst_of_edits_gives_one_request(self):
        for version in range(10):
            save(1, f"Lamp {version}")
            save(2, f"Desk {version}")
        self.celeriac.advance("6s")
        assert len(index.requests()) == 1
        assert index.documents() == {1: "Lamp 9", 2: "Desk 9"}

    def test_a_rollback_sends_nothing(self):
        with transaction.atomic():
            save(1, "Lamp")
            transaction.set_rollback(True)
        self.celeriac.sent.none()

    def test_an_edit_during_an_update_arrives(self):
        bulk = index.bulk

        def edit_first(**request):
            if not index.requests():
                save(1, "Green lamp")
            bulk(**request)

        save(1, "Lamp")
        with mock.patch.object(index, "bulk", edit_first):
            self.celeriac.drain()
        assert index.documents() == {1: "Green lamp"}

    def test_a_retry_does_not_restore_a_deleted_row(self):
        save(1, "Lamp")
        save(2, "Desk")
        self.celeriac.drain()
        with index.outage():
            save(1, "Green lamp")
            save(2, "Oak desk")
            self.celeriac.advance("10m")
        with transaction.atomic():
            Product.objects.filter(pk=1).delete()
        self.celeriac.drain()
        assert index.documents() == {2: "Oak desk"}

    def test_a_replay_indexes_the_current_rows(self):
        save(1, "Lamp")
        with index.bad_credentials():
            self.celeriac.drain()
        Product.objects.update(name="Green lamp")
        assert self.celeriac.letters.replay(reindex) == 1
        self.celeriac.drain()
        assert index.documents() == {1: "Green lamp"}

    def test_one_batch_waits_for_another(self):
        celeriac.send_many(reindex.s(pk) for pk in range(1000))
        assert len(self.operator.pending(states=["ready"]).tasks) == 1
        self.celeriac.run()
        assert [len(request["delete"]) for request in index.requests()] == [500, 500]
