"""Authenticated encryption of message bodies. A body can only be decrypted together with its original headers.

The cipher is AES-256-GCM. Each body gets its own key and nonce, derived from a key in the ring and from random
bytes that are prepended to the ciphertext (a 16-byte salt and a 12-byte nonce). A key and nonce pair therefore does
not repeat, however many messages are encrypted. The design follows XAES-256-GCM (c2sp.org/XAES-256-GCM), but
derives the key with HMAC-SHA256.
"""

import hashlib
import hmac
import os
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping, Sequence
from typing import Any

from kombu.utils.json import dumps

from celeriac.errors import MessageRefused, SecurityError
from celeriac.message import wire
from celeriac.origin import install_command

_SALT_BYTES, _NONCE_BYTES = 16, 12
_PURPOSE = b"celeriac seal 1\0"


class KeyRing:
    """An app's encryption keys. The first one encrypts, and all of them can decrypt."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        """Create a ring from one or more 32-byte keys, newest first."""
        self._cipher = import_aead_cipher_module().AESGCM
        self._keys = {key_fingerprint(key): key for key in keys}
        self.fingerprints = tuple(self._keys)
        self.newest = self.fingerprints[0]

    def encrypt(self, body: bytes, bound: bytes) -> bytes:
        """Encrypt a body with the newest key. `bound` is associated data, which must be identical for decryption."""
        salt, nonce = os.urandom(_SALT_BYTES), os.urandom(_NONCE_BYTES)
        ciphertext: bytes = self._cipher(self._derive_key(self.newest, salt)).encrypt(nonce, body, bound)
        return salt + nonce + ciphertext

    def decrypt(self, name: object, ciphertext: bytes, associated_bytes: bytes) -> bytes:
        """Decrypt a body with the key called `name`.

        Raises:
            MessageRefused: If that key is not in the ring, or if the message has been modified.
        """
        if not isinstance(name, str) or name not in self._keys:
            shown = f'"{name[:40]}"' if isinstance(name, str) else "none that could be named"
            raise MessageRefused(
                "SEC-011",
                f"the message is encrypted with the key {shown}, which is not among this process's keys "
                f"({', '.join(self._keys)})",
                reason="unreadable",
                fix="add the key to this process's keys, and replay the dead letter",
            )
        salt, nonce = ciphertext[:_SALT_BYTES], ciphertext[_SALT_BYTES : _SALT_BYTES + _NONCE_BYTES]
        try:
            body: bytes = self._cipher(self._derive_key(name, salt)).decrypt(
                nonce, ciphertext[_SALT_BYTES + _NONCE_BYTES :], associated_bytes
            )
        # InvalidTag derives directly from Exception, and a truncated body raises ValueError.
        except Exception as error:
            raise MessageRefused(
                "SEC-012",
                "decryption failed: a header or the body was changed after sending",
                reason="forged",
                fix="find out who can write to the broker; its sender has to send the task again",
            ) from error
        return body

    def _derive_key(self, name: str, salt: bytes) -> bytes:
        return hmac.digest(self._keys[name], _PURPOSE + salt, "sha256")


def parse_key_ring(text: str) -> KeyRing:
    """Parse keys that are separated by commas or spaces.

    Raises:
        SecurityError: If there are no keys, or if one is invalid.
    """
    keys = [decode_key(key_text, "[security].keys") for key_text in text.replace(",", " ").split()]
    if not keys:
        raise SecurityError(
            "SEC-001",
            "payloads are encrypted, but this process has no key",
            at="[security].keys",
            fix="set the key variable to the output of `celeriac keys new`, with the same value in every process",
        )
    return KeyRing(keys)


_KEY_BYTES = 32
#: The length of the name that identifies a key in a message's headers.
_NAME_CHARS = 12


def new_key() -> str:
    """Generate an encryption key."""
    return encode_key(os.urandom(_KEY_BYTES))


def new_signing_pair() -> tuple[str, str]:
    """Generate a sender's private signing key, and the public key that goes in the plan."""
    private = import_ed25519().Ed25519PrivateKey.generate()
    return encode_key(private.private_bytes_raw()), encode_key(private.public_key().public_bytes_raw())


def encode_key(key: bytes) -> str:
    """Encode a key as URL-safe base64."""
    return urlsafe_b64encode(key).decode()


def decode_key(text: str, where: str) -> bytes:
    """Decode a key. If it is invalid, raise a `SecurityError` that does not contain the text."""
    try:
        key = urlsafe_b64decode(text.strip())
    except ValueError:
        key = b""
    if len(key) != _KEY_BYTES:
        raise SecurityError(
            "SEC-002",
            f"{where} does not contain a valid key.",
            fix="make one: celeriac keys new",
        )
    return key


def key_fingerprint(key: bytes) -> str:
    """Return a key's name, which is a hash that reveals nothing about the key."""
    return hashlib.sha256(b"celeriac key name\0" + key).hexdigest()[:_NAME_CHARS]


def import_aead_cipher_module() -> Any:
    """Import the AEAD cipher module, or raise `SecurityError` if `cryptography` is not installed."""
    try:
        from cryptography.hazmat.primitives.ciphers import aead as module  # noqa: PLC0415 - optional
    except ModuleNotFoundError as error:
        raise _cryptography_not_installed_error() from error
    return module


def import_ed25519() -> Any:
    """Import the Ed25519 module, or raise `SecurityError` if `cryptography` is not installed."""
    try:
        from cryptography.hazmat.primitives.asymmetric import ed25519 as module  # noqa: PLC0415 - optional
    except ModuleNotFoundError as error:
        raise _cryptography_not_installed_error() from error
    return module


def _cryptography_not_installed_error() -> SecurityError:
    return SecurityError(
        "SEC-003",
        "encrypting and signing tasks needs the package cryptography, which is not installed",
        at="[security]",
        fix=install_command("security"),
        is_permanent=True,
    )


_PROPERTIES = ("correlation_id", "reply_to")


def serialize_authenticated_headers(headers: Mapping[str, Any], properties: Mapping[str, Any]) -> bytes:
    """Serialize the authenticated headers and properties, so that the publisher and the worker get the same bytes.

    Raises:
        TypeError, ValueError: If the headers cannot be serialized as JSON, which means that they are not a task's.
    """
    authenticated_headers = {
        name: value
        for name, value in headers.items()
        if name not in wire.UNAUTHENTICATED and not name.startswith("x-")
    }
    property_values = [properties.get(name) for name in _PROPERTIES]
    text: str = dumps([authenticated_headers, property_values], sort_keys=True, separators=(",", ":"))
    return text.encode("utf-8", "surrogatepass")
