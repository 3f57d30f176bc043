"""Message encryption and signing, which protect tasks from other clients of the broker.

`MessageGuard.protect_outgoing` encrypts and signs outgoing messages, and `MessageGuard.unprotect_in_place` verifies and
decrypts incoming ones.
A message that must not run raises `MessageRefused`, and becomes a dead letter in its original form. The packages that
publish, run, dead-letter and replay tasks all depend on this one. In the code, "seal" means encrypt. See
docs/reference/security.md.
"""

from celeriac.security.encryption import new_key, new_signing_pair
from celeriac.security.guard import (
    MessageGuard,
    install_message_guard,
    message_before_decryption,
    message_guard_of,
)

__all__ = [
    "MessageGuard",
    "install_message_guard",
    "message_before_decryption",
    "message_guard_of",
    "new_key",
    "new_signing_pair",
]
