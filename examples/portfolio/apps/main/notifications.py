"""Emails the site's owner and the sender when a contact message arrives."""

from collections.abc import Callable, Sequence
from functools import partial

from django.conf import settings
from django.core.mail import send_mail
from django.utils import timezone

from apps.main.models import ContactMessage, Notification

CHANNELS = ("owner", "writer")


def notify(message_id: int, channels: Sequence[str], ip_address: str) -> list[str]:
    """Send a notification on each channel that has not had one yet, and return those channels.

    The owner's email has the visitor's IP address, which helps to recognize spam. The site does not store it.

    Raises:
        KeyError: If a channel is unknown.
        OSError: If the mail server is unreachable.
        SMTPException: If the mail server rejects the email.
    """
    message = ContactMessage.objects.get(pk=message_id)
    senders = {"owner": partial(_to_owner, message, ip_address), "writer": partial(_to_writer, message)}
    return [channel for channel in channels if _send_once(message, channel, senders[channel])]


def _send_once(message: ContactMessage, channel: str, send: Callable[[], int]) -> bool:
    notification, _ = Notification.objects.get_or_create(message=message, channel=channel)
    if notification.sent_at is not None:
        return False
    send()
    # A crash here causes a duplicate email, which is preferable to a lost one.
    notification.sent_at = timezone.now()
    notification.save(update_fields=["sent_at"])
    return True


def _to_owner(message: ContactMessage, ip_address: str) -> int:
    text = f"{message.name} <{message.email}> wrote from the IP address {ip_address}:\n\n{message.text}\n"
    return send_mail(f"A message of {message.name}", text, None, [settings.OWNER_EMAIL])


def _to_writer(message: ContactMessage) -> int:
    text = f"Hello {message.name},\n\nthank you for your message. You will hear from me soon.\n"
    return send_mail("Your message has arrived", text, None, [message.email])
