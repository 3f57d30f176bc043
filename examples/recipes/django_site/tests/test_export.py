from contextlib import contextmanager
from unittest import mock

from django.contrib.auth.models import User
from providers import storage
from shop.export import export_orders
from shop.models import Order

from tests.base import RecipeTest


@contextmanager
def after_first_part(action):
    """Call a function while the export is running, just before it stores its second part."""
    put = storage.put
    calls = []

    def put_part(path, text):
        calls.append(path)
        if len(calls) == 2:
            action()
        put(path, text)

    with mock.patch.object(storage, "put", put_part):
        yield


class ExportTests(RecipeTest):
    def setUp(self):
        super().setUp()
        user = User.objects.create(username="ada")
        Order.objects.bulk_create(Order(user=user, cents=n) for n in range(1200))
        self.client.force_login(user)

    def status(self):
        return self.client.get("/export/status").json()

    def assert_only_the_finished_file_is_left(self):
        path = self.status()["info"]["file"]
        assert list(storage.files()) == [path]
        rows = Order.objects.order_by("pk").values_list("pk", "cents")
        assert storage.files()[path].splitlines() == [f"{pk},{cents}" for pk, cents in rows]

    def test_a_second_click_joins_the_first(self):
        self.client.post("/export/start")
        self.client.post("/export/start")
        self.celeriac.run()
        self.celeriac.ran.one(export_orders)
        self.assert_only_the_finished_file_is_left()

    def test_the_page_shows_progress(self):
        seen = []
        self.client.post("/export/start")
        with after_first_part(lambda: seen.append(self.status())):
            self.celeriac.run()
        assert [status["info"] for status in seen] == [{"done": 500, "total": 1200}]

    def test_a_cancelled_export_cleans_up_and_can_start_again(self):
        def cancel_and_start():
            self.client.post("/export/cancel")
            self.client.post("/export/start")

        self.client.post("/export/start")
        first = export_orders.AsyncResult(self.client.session["export"])
        with after_first_part(cancel_and_start):
            self.celeriac.drain()
        assert first.state == "REVOKED"
        self.assert_only_the_finished_file_is_left()

    def test_a_replay_continues_after_the_stored_parts(self):
        self.client.post("/export/start")
        with after_first_part(mock.Mock(side_effect=PermissionError)):
            self.celeriac.drain()
        assert self.status() == {"state": "FAILURE", "info": None}
        assert self.celeriac.letters.replay(export_orders) == 1
        self.celeriac.drain()
        self.assert_only_the_finished_file_is_left()
        assert len(storage.requests("put")) == 4

    def test_another_user_cannot_cancel_the_export(self):
        self.client.post("/export/start")
        self.client.force_login(User.objects.create(username="bob"))
        with self.assertLogs("django.request"):
            assert self.client.post("/export/cancel").status_code == 404

    def test_cancelling_during_an_outage_cleans_up_afterwards(self):
        self.client.post("/export/start")
        with after_first_part(mock.Mock(side_effect=ConnectionError)):
            self.celeriac.run(limit=1)
        with storage.outage():
            self.client.post("/export/cancel")
            self.client.post("/export/start")
            self.celeriac.advance("5s")
        self.celeriac.drain()
        self.assert_only_the_finished_file_is_left()
