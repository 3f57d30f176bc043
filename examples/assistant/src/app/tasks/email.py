"""Sends email."""

import smtplib
from email.message import EmailMessage
from typing import Any
from urllib.parse import urlsplit

import celeriac
from app.core.settings import settings


@celeriac.task(bind=True)
def send(self: Any, to: str, subject: str, body: str) -> str:
    """Send a plain-text message and return its Message-ID.

    The Message-ID is derived from the task ID, so the recipient can recognize a message that is sent again
    after a worker crash as a duplicate.
    """
    message = EmailMessage()
    message["From"] = "assistant@example.org"
    message["To"] = to
    message["Subject"] = subject
    message["Message-ID"] = f"<{self.request.id}@assistant.example.org>"
    message.set_content(body)
    server = urlsplit(settings().smtp_url)
    with smtplib.SMTP(server.hostname or "", server.port or 25, timeout=20) as connection:
        connection.send_message(message)
    return str(message["Message-ID"])
