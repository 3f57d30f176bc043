"""The in-memory plan with which commands observe a broker whose application does not use Celeriac."""

import json
import os
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any

lazy from kombu.serialization import register
lazy from kombu.utils.json import dumps, loads

from celeriac.errors import CommandError, redacted
from celeriac.plan import Plan, Records, check
from celeriac.plan.brokers import make_sqlite_url_absolute
lazy from celeriac.transports.registry import load_driver
lazy from celeriac.transports.settings import BrokerSettings

BROKER_VARIABLE = "CELERY_BROKER_URL"
CONTENT_TYPE_VARIABLE = "CELERIAC_CONTENT_TYPE"


def build_observe_only_plan(broker: str, transport_options: Mapping[str, Any], *, source: str) -> Plan:
    """Return a plan that has no queues or pools, and keeps all of its own state on this host.

    Args:
        broker: The broker URL.
        transport_options: The application's `broker_transport_options`.
        source: The option or variable that supplied the URL, for error messages.

    Raises:
        CommandError: If the URL is invalid.
    """
    # Validate first, because the remaining steps parse the URL.
    for problem in check(Plan(broker=broker)):
        if problem.severity == "error":
            raise CommandError(problem.code, problem.message, at=source, known=problem.known, fix=problem.fix)
    broker = make_sqlite_url_absolute(broker, Path.cwd())
    folder = _state_folder_for_observed_broker(broker, transport_options)
    transport_options = {**_detect_transport_options(broker, transport_options), **transport_options}
    # With `result_expires`, Celery would add a cleanup schedule that is not the application's.
    settings: dict[str, Any] = {"result_expires": 0, **_settings_for_custom_json_content_type()}
    if transport_options:
        settings["broker_transport_options"] = dict(transport_options)
    return Plan(
        name="observed",
        observing=True,
        broker=broker,
        results=os.environ.get("CELERY_RESULT_BACKEND") or "disabled://",
        state="sqlite:///.celeriac/records.db",
        coordination="sqlite:///.celeriac/records.db",
        records=Records(),
        celery=settings,
        folder=folder,
    )


def _detect_transport_options(broker: str, given: Mapping[str, Any]) -> dict[str, str]:
    """Return the transport options that can be read from the application's data in the broker."""
    settings = BrokerSettings(broker, celery={"broker_transport_options": given})
    try:
        return load_driver(settings.capabilities).detect_options(settings)
    except Exception:  # The command itself reports an unavailable broker or a missing client library.
        return {}


def _settings_for_custom_json_content_type() -> dict[str, Any]:
    """Return the settings for workers that accept JSON only under a content type of their own."""
    content_type = os.environ.get(CONTENT_TYPE_VARIABLE)
    if not content_type:
        return {}
    register("observed", dumps, loads, content_type=content_type, content_encoding="utf-8")
    # Celery encodes remote control commands with the task serializer.
    return {"task_serializer": "observed", "accept_content": ["json", content_type]}


def _state_folder_for_observed_broker(broker: str, transport_options: Mapping[str, Any]) -> Path:
    """Return one directory per broker, so that all commands share its history wherever they are run."""
    identity = f"{redacted(broker)} {transport_options.get('global_keyprefix', '')}"
    home = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state")
    return home / "celeriac" / "observed" / sha256(identity.encode()).hexdigest()[:16]


def parse_transport_options(pairs: Sequence[str]) -> dict[str, Any]:
    """Parse `KEY=VALUE` pairs. A value is read as JSON if possible, and otherwise as a string.

    Raises:
        CommandError: If a pair has no key or no equals sign.
    """
    options: dict[str, Any] = {}
    for number, pair in enumerate(pairs, start=1):
        key, equals, text = pair.partition("=")
        if not equals or not key.isidentifier():
            # The text is not repeated, because it may be a password.
            raise CommandError(
                "UP-077",
                f"transport option {number} is not in the form KEY=VALUE",
                at="--broker-option",
                fix="write, for example, --broker-option global_keyprefix=shop:",
            )
        try:
            options[key] = text if key in _STRING_OPTIONS else json.loads(text)
        except ValueError:
            options[key] = text
    return options


#: Options that are strings even if they look like numbers.
_STRING_OPTIONS = ("global_keyprefix", "sep", "master_name", "queue_name_prefix")
