"""Support for tasks that release e689fc88 has parked, which have no group label."""

from __future__ import annotations

from celeriac.coordination.permits import ParkedMessage
from celeriac.flow.dependencies import wait_deadline
from celeriac.flow.messages import decode_stored_message, queue_position
from celeriac.flow.names import KeyNames, ParkedGroup

#: The plan's document that records when every held call was last given a marker.
CLAIMS_MARKED = "claims-marked"


def classify_legacy_message(names: KeyNames, stored: ParkedMessage) -> tuple[str, int]:
    """Return the group label and queue position for a message that was parked without them."""
    kind, subject = names.parse_permit_queue_name(stored.limit)
    try:
        message = decode_stored_message(stored.message)
    except ValueError:
        return names.parked_group_label(ParkedGroup(kind, "", "")), 0
    name, separator, _ = subject.partition("=")
    families = {
        "task": name + separator,
        "limit": subject,
        "paused": subject,
        "batch": message.headers["task"],
    }
    place = int(wait_deadline(message.headers) * 1e6) if kind == "until" else queue_position(message.headers)
    return names.parked_group_label(ParkedGroup(kind, families.get(kind, ""), message.queue)), place
