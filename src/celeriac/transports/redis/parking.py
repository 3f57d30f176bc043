"""Sends in which a message has a `Gate`: the send script queues it if its limits have room, and otherwise parks it."""

from base64 import b64encode
from collections.abc import Mapping, Sequence

import msgspec
from kombu.utils.json import dumps

from celeriac.connections.resp import Argument
from celeriac.connections.scripts import LuaScript
from celeriac.coordination.permits import Gate
from celeriac.coordination.redis.permit_scripts import GATED_PUSH
from celeriac.fast_paths.json import encodes_same_in_msgspec_and_kombu
from celeriac.message import TaskMessage
from celeriac.message.codec import body_to_bytes
from celeriac.transports.payload import KombuPayload
from celeriac.transports.redis.envelope import BROKER_PROPERTIES
from celeriac.transports.redis.scripts import SEND

_BEFORE, _AFTER = SEND.text.decode().split("-- parking.py replaces `last` and `push` here.")
GATED_SEND = LuaScript(f"{_BEFORE}do\n{GATED_PUSH}end{_AFTER}")


def encode_parkable_envelope(
    message: KombuPayload, headers: Mapping[str, object], queue: str, tag: str, gate: Gate
) -> bytes:
    """Encode a message in kombu's format. The permit scripts rely on its tag being first and its ticket last."""
    task = TaskMessage(headers=dict(headers))
    task.ticket, task.reserved = None, list(dict.fromkeys([*task.reserved, *gate.limits]))
    task.ticket = gate.ticket
    envelope = {
        "properties": {
            "delivery_tag": tag,
            "body_encoding": "base64",
            "delivery_info": {"exchange": "", "routing_key": queue},
            **{key: value for key, value in message["properties"].items() if key not in BROKER_PROPERTIES},
        },
        "content-encoding": message["content-encoding"],
        "content-type": message["content-type"],
        "body": b64encode(body_to_bytes(message["body"])).decode(),
        "headers": task.headers,
    }
    if encodes_same_in_msgspec_and_kombu(envelope):
        try:
            return msgspec.json.encode(envelope)
        except ValueError:
            pass  # kombu's encoder accepts lone surrogates.
    return dumps(envelope, separators=(",", ":")).encode()


def append_gates(keys: list[str], arguments: list[Argument], gates: Sequence[Gate | None]) -> None:
    """Turn the keys and arguments of send.lua into those of `GATED_SEND`. `gates` has an item for each message."""

    def index_of(group: tuple[str, ...]) -> int:
        if group not in indexes:
            indexes[group] = len(keys) + 1
            keys.extend(group)
        return indexes[group]

    indexes: dict[tuple[str, ...], int] = {}
    last, shared = len(arguments), 0
    for number, gate in enumerate(gates):
        if gate is not None:
            shared = index_of(gate.shared_keys)
            arguments += (number, gate.record_ending, len(gate.limits))
            for limit_keys, limit_arguments in gate.limits.values():
                arguments += (index_of(limit_keys), *limit_arguments)
    arguments += (shared, last)
