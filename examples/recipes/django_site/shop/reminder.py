from datetime import datetime, time, timedelta
from zoneinfo import ZoneInfo

from django.db import transaction
from django.db.models.signals import post_delete, post_save
from django.dispatch import receiver
from django.utils import timezone
from providers import sms

import celeriac
from shop.models import Appointment, SentReminder


@celeriac.task
def remind(appointment_id, starts):
    with transaction.atomic():
        appointment = Appointment.objects.select_for_update().filter(pk=appointment_id, starts=starts).first()
        if appointment is None:
            return  # moved or deleted since this call was sent
        delete_reminder(appointment)
        _, is_first = SentReminder.objects.get_or_create(appointment=appointment, starts=starts)
        if is_first and appointment.starts > timezone.now():
            local = appointment.starts.astimezone(ZoneInfo(appointment.zone))
            key = f"reminder-{appointment_id}-{starts}"
            sms.send(appointment.phone, f"See you on {local:%A at %H:%M}", idempotency_key=key)


@receiver(post_save, sender=Appointment)
def set_reminder(instance, **kwargs):
    zone = ZoneInfo(instance.zone)
    day_before = instance.starts.astimezone(zone).date() - timedelta(days=1)
    due = max(datetime.combine(day_before, time(18), zone), timezone.now() + timedelta(minutes=1))
    schedule = celeriac.Schedule(task=remind.name, at=due, args=[instance.pk, instance.starts.isoformat()])
    celeriac.Operator(remind.app).set_schedule(f"reminder-{instance.pk}", schedule)


@receiver(post_delete, sender=Appointment)
def delete_reminder(instance, **kwargs):
    celeriac.Operator(remind.app).delete_schedule(f"reminder-{instance.pk}")
