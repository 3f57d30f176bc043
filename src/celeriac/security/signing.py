"""Ed25519 signatures that identify a message's sender, and the tasks that each sender is allowed to send."""

import hashlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any

from celeriac.errors import MessageRefused, SecurityError
from celeriac.plan import Security
from celeriac.security.encryption import decode_key, import_ed25519

_PURPOSE = b"celeriac signature 1\0"


def bytes_to_sign(sender: str, body: bytes, bound: bytes) -> bytes:
    """Return the bytes to sign: the sender's name, and digests of the body and the authenticated headers."""
    parts = (sender.encode(), hashlib.sha256(body).digest(), hashlib.sha256(bound).digest())
    return _PURPOSE + b"".join(len(part).to_bytes(4, "big") + part for part in parts)


class SigningIdentity:
    """The name and private key with which this process signs messages."""

    def __init__(self, name: str, private: bytes) -> None:
        self.name = name
        self._key = import_ed25519().Ed25519PrivateKey.from_private_bytes(private)

    @property
    def public_key(self) -> bytes:
        key: bytes = self._key.public_key().public_bytes_raw()
        return key

    def sign(self, body: bytes, bound: bytes) -> dict[str, str]:
        """Sign a message and return the value of its signature header."""
        signature = self._key.sign(bytes_to_sign(self.name, body, bound))
        return {"by": self.name, "signature": b64encode(signature).decode()}


class TrustedSenders:
    """The public keys and allowed tasks of the plan's senders."""

    def __init__(self, security: Security) -> None:
        load_public_key = import_ed25519().Ed25519PublicKey.from_public_bytes
        self._keys = {
            name: load_public_key(decode_key(sender.key, f"[security.senders.{name}].key"))
            for name, sender in security.senders.items()
            if sender.key
        }
        self._tasks = {name: sender.tasks for name, sender in security.senders.items()}

    def verify_signer(self, header: object, body: bytes, bound: bytes) -> str:
        """Verify a message's signature and return the sender's name.

        Raises:
            MessageRefused: If the signature is missing or invalid, or if the sender is not in the plan.
        """
        fields: Mapping[str, Any] = header if isinstance(header, dict) else {}
        name, signature = fields.get("by"), fields.get("signature")
        if not isinstance(name, str) or not isinstance(signature, str):
            raise MessageRefused(
                "SEC-013",
                "the message is not signed",
                reason="forged",
                fix="give its sender CELERIAC_SENDER and CELERIAC_SIGNING_KEY, or find out who can write to the broker",
            )
        try:
            self._keys[name].verify(b64decode(signature, validate=True), bytes_to_sign(name, body, bound))
        # An unknown sender, invalid base64, or InvalidSignature, which derives directly from Exception.
        except Exception as error:
            raise MessageRefused(
                "SEC-014",
                f'the signature of the sender "{name[:80]}" is invalid, or the plan does not declare that sender',
                reason="forged",
                fix="find out who can write to the broker; if the sender has a new key, add its public key to the plan",
            ) from error
        return name

    def first_forbidden_task(self, sender: str, tasks: Iterable[str]) -> str | None:
        """Return the first of these tasks that the sender may not send."""
        globs = self._tasks[sender]
        return next((task for task in tasks if not any(fnmatchcase(task, glob) for glob in globs)), None)


def load_signing_identity(security: Security, trusted_senders: TrustedSenders) -> SigningIdentity:
    """Return the identity with which this process signs messages.

    Raises:
        SecurityError: If no sender or signing key is configured, or if the key does not belong to that sender.
    """
    name = security.sender
    if not name or not security.signing_key:
        raise SecurityError(
            "SEC-004",
            "the plan declares who may send tasks, but this process has no sender name",
            at="[security].sender and signing_key",
            known=tuple(security.senders),
            fix="set CELERIAC_SENDER to a sender's name and CELERIAC_SIGNING_KEY to its private key",
        )
    identity = SigningIdentity(name, decode_key(security.signing_key, "[security].signing_key"))
    declared = security.senders.get(name)
    if (
        declared is None
        or not declared.key
        or decode_key(declared.key, f"[security.senders.{name}].key") != identity.public_key
    ):
        raise SecurityError(
            "SEC-005",
            f'the signing key does not match the public key of the sender "{name}" in the plan',
            at="[security].signing_key",
            known=tuple(security.senders),
            fix="use the matching private key, or put the new public key in the plan",
        )
    return identity
