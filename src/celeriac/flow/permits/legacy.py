"""Support for tasks that were parked before 0.1.0, which have no group label."""

from celeriac.coordination.permits import ParkedMessage
from celeriac.flow.key_names import ParkedTaskGroup, StoreKeyNames
from celeriac.flow.messages import decode_stored_message
from celeriac.flow.waits.dependencies import dependency_wait_deadline

#: The plan's document that records when every held call was last given a marker.
CLAIMS_MARKED = "claims-marked"


def group_and_position_of_legacy_message(names: StoreKeyNames, stored: ParkedMessage) -> tuple[str, int]:
    """Return the group label and queue position for a message that was parked without them."""
    kind, subject = names.parse_permit_queue_name(stored.limit)
    try:
        message = decode_stored_message(stored.message)
    except ValueError:
        return names.parked_group_label(ParkedTaskGroup(kind, "", "")), 0
    name, separator, _ = subject.partition("=")
    families = {
        "task": name + separator,
        "limit": name,
        "paused": subject,
        "batch": message.name,
    }
    position = int(dependency_wait_deadline(message) * 1e6) if kind == "until" else message.position_us
    return names.parked_group_label(ParkedTaskGroup(kind, families.get(kind, ""), message.queue)), position
