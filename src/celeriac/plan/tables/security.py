"""Plan tables for payload encryption and message signing."""

from typing import Annotated, Literal

import msgspec

from celeriac.plan.tables import SecretMarker


class Sender(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An application that is allowed to send tasks, identified by its message signature.

    key: The sender's public key, from `celeriac keys new --sender`. If empty, no message is accepted from this
        sender.
    tasks: Names or globs of the tasks that it may send. Include the later tasks of its chains and chords.
    """

    key: str
    tasks: tuple[str, ...]


class Security(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Payload encryption and per-sender permissions. Requires the `security` extra.

    keys: Encryption keys from `celeriac keys new`, separated by commas, newest first. The first key encrypts, and any
        of them can decrypt.
    encrypt: Whether to encrypt all task payloads. `encrypt` in a `[tasks]` entry overrides this.
    senders: The authorized senders, by name. If empty, any process that has the keys may send any task.
    sender: The name under which this process signs messages, such as "${CELERIAC_SENDER:-}".
    signing_key: This process's private key, such as "${CELERIAC_SIGNING_KEY:-}".
    unprotected: What to do with a message that lacks required encryption or a signature. "refuse" dead-letters it.
        "accept" runs it, which is useful while you roll out security.
    """

    keys: Annotated[str, SecretMarker()] = ""
    encrypt: bool = False
    senders: dict[str, Sender] = {}
    sender: str = ""
    signing_key: Annotated[str, SecretMarker()] = ""
    unprotected: Literal["refuse", "accept"] = "refuse"

    def __repr__(self) -> str:
        """Mask the keys, because plans appear in logs and tracebacks."""
        hidden = {"keys": "***" if self.keys else "", "signing_key": "***" if self.signing_key else ""}
        values = {**msgspec.structs.asdict(self), **hidden}
        return f"Security({', '.join(f'{name}={value!r}' for name, value in values.items())})"
