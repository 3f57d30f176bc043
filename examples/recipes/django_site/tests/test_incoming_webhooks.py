import hmac
import json

from django.conf import settings
from django.test import Client
from providers import billing
from shop.incoming_webhooks import handle
from shop.models import Subscription

from tests.base import RecipeTest


def post_event(event_id, subscription, secret=settings.WEBHOOK_SECRET):
    body = json.dumps({"id": event_id, "subscription": subscription, "credits": 100}).encode()
    headers = {"Signature": hmac.new(secret.encode(), body, "sha256").hexdigest()}
    return Client().post("/webhooks/billing", body, "application/json", headers=headers)


class WebhookTests(RecipeTest):
    def test_a_duplicate_is_handled_once(self):
        post_event("evt_1", "sub_1")
        post_event("evt_1", "sub_1")
        self.celeriac.advance("3d")
        assert post_event("evt_1", "sub_1").status_code == 200
        self.celeriac.run()
        self.celeriac.ran.one(handle)
        assert Subscription.objects.get().credits == 100

    def test_a_second_run_of_the_task_changes_nothing(self):
        post_event("evt_1", "sub_1")
        handle.delay("sub_1", "evt_1")
        self.celeriac.run()
        self.celeriac.ran.times(2, handle, state="SUCCESS")
        assert Subscription.objects.get().credits == 100

    def test_only_events_of_the_same_subscription_wait_for_each_other(self):
        post_event("evt_1", "sub_1")
        post_event("evt_2", "sub_1")
        post_event("evt_3", "sub_2")
        [blocked] = self.operator.pending(states=["blocked"]).tasks
        assert blocked.id == self.celeriac.sent.one(handle, args=["sub_1", "evt_2"]).id
        self.celeriac.run()
        assert dict(Subscription.objects.values_list("id", "credits")) == {"sub_1": 200, "sub_2": 100}

    def test_a_wrong_signature_is_refused(self):
        with self.assertLogs("django.request"):
            assert post_event("evt_1", "sub_1", secret="wrong").status_code == 403
        self.celeriac.sent.none()

    def test_a_late_replay_does_not_restore_an_old_plan(self):
        billing.change_plan("sub_1", "basic")
        with billing.bad_credentials():
            post_event("evt_1", "sub_1")
            self.celeriac.drain()
        billing.change_plan("sub_1", "pro")
        post_event("evt_2", "sub_1")
        self.celeriac.run()
        assert self.celeriac.letters.replay(handle) == 1
        self.celeriac.run()
        assert Subscription.objects.values_list("plan", "credits").get() == ("pro", 200)
