from django.db import transaction
from providers import mailer
from shop.mail import newsletter, send_issue, sign_up
from shop.models import Subscriber

from tests.base import RecipeTest


def subscribe(count):
    Subscriber.objects.bulk_create(Subscriber(email=f"reader{n}@example.com") for n in range(count))


def subjects():
    return [mail["subject"] for mail in mailer.requests()]


class MailTests(RecipeTest):
    def test_the_welcome_mail_is_sent_once_after_the_commit(self):
        with transaction.atomic():
            sign_up("ada@example.com")
            self.celeriac.sent.none()
        with mailer.outage():
            self.celeriac.advance("10s")
        self.celeriac.drain()
        assert subjects() == ["Welcome"]

    def test_a_rollback_sends_no_mail(self):
        with transaction.atomic():
            sign_up("ada@example.com")
            transaction.set_rollback(True)
        self.celeriac.drain()
        self.celeriac.sent.none()

    def test_a_newsletter_does_not_delay_the_welcome_mail(self):
        subscribe(30)
        result = newsletter.delay(1)
        self.celeriac.advance("1s")
        sign_up("ada@example.com")
        self.celeriac.advance(0.25)
        assert "Welcome" in subjects()
        assert self.operator.progress(result.id).succeeded < 15

    def test_a_newsletter_keeps_to_the_rate_and_skips_bad_addresses(self):
        Subscriber.objects.create(email="nobody@example.invalid")
        subscribe(20)
        result = newsletter.delay(1)
        self.celeriac.drain()
        assert result.get() == {"sent": 20, "skipped": 1}
        times = [mail["at"] for mail in mailer.requests()]
        assert all(later - earlier >= 1 for earlier, later in zip(times, times[7:], strict=False))
        self.celeriac.letters.none()

    def test_a_replay_sends_the_mails_that_a_long_outage_has_failed(self):
        subscribe(1)
        with mailer.outage():
            result = newsletter.delay(1)
            self.celeriac.drain()
        assert result.get() == {"failed": 1}
        assert self.celeriac.letters.replay(send_issue) == 1
        self.celeriac.drain()
        assert subjects() == ["Newsletter 1"]
