from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import time_machine
from django.db import transaction
from providers import sms
from shop.models import Appointment
from shop.reminder import remind

from tests.base import RecipeTest


def march(day, hour, minute=0):
    """Return a time in New York, whose clocks change on March 10."""
    return datetime(2030, 3, day, hour, minute, tzinfo=ZoneInfo("America/New_York"))


@transaction.atomic
def book(starts):
    Appointment(pk=1, phone="+15550100", zone="America/New_York", starts=starts.astimezone(UTC)).save()


def texts():
    return [request["text"] for request in sms.requests()]


@time_machine.travel(datetime(2030, 3, 8, 12, tzinfo=UTC), tick=False)
class ReminderTests(RecipeTest):
    def test_the_reminder_moves_with_its_appointment(self):
        book(march(10, 9))
        book(march(11, 14))
        self.celeriac.advance_to(march(10, 17, 59))
        assert texts() == []
        self.celeriac.advance_to(march(10, 18, 1))
        assert texts() == ["See you on Monday at 14:00"]
        assert self.operator.schedules() == []

    def test_saving_again_does_not_repeat_the_reminder(self):
        book(march(10, 9))
        self.celeriac.advance_to(march(9, 19))
        book(march(10, 9))
        self.celeriac.advance("1d")
        assert texts() == ["See you on Sunday at 09:00"]
        assert self.operator.schedules() == []

    def test_the_reminder_disappears_with_its_appointment(self):
        book(march(10, 9))
        with transaction.atomic():
            Appointment.objects.all().delete()
        self.celeriac.advance("3d")
        self.celeriac.sent.none(remind)

    def test_a_rollback_changes_nothing(self):
        book(march(10, 9))
        with transaction.atomic():
            book(march(11, 14))
            Appointment.objects.all().delete()
            transaction.set_rollback(True)
        self.celeriac.advance("4d")
        assert texts() == ["See you on Sunday at 09:00"]

    def test_a_late_booking_is_reminded_after_a_minute(self):
        book(march(8, 15))
        self.celeriac.advance("2m")
        assert texts() == ["See you on Friday at 15:00"]

    def test_a_call_for_the_old_time_leaves_the_new_reminder(self):
        book(march(9, 9))
        with sms.outage():
            self.celeriac.advance_to(march(8, 18, 1))
        book(march(11, 14))
        self.celeriac.advance("3d")
        assert texts() == ["See you on Monday at 14:00"]

    def test_a_replay_sends_a_failed_reminder(self):
        book(march(9, 9))
        with sms.bad_credentials():
            self.celeriac.advance_to(march(8, 22))
        assert self.celeriac.letters.replay(remind) == 1
        self.celeriac.run()
        assert texts() == ["See you on Saturday at 09:00"]

    def test_a_replay_after_the_appointment_only_deletes_the_schedule(self):
        book(march(9, 9))
        with sms.bad_credentials():
            self.celeriac.advance_to(march(9, 10))
        assert self.celeriac.letters.replay(remind) == 1
        self.celeriac.run()
        assert texts() == []
        assert self.operator.schedules() == []

    def test_a_reminder_that_beat_has_missed_is_sent_late(self):
        book(march(9, 9))
        self.celeriac.run()
        with time_machine.travel(march(8, 21), tick=False):
            self.celeriac.run()
        assert texts() == ["See you on Saturday at 09:00"]
