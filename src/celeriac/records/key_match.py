"""The digest of a task's key, and the filter that finds it."""

import hashlib
from typing import NamedTuple


class KeyMatch(NamedTuple):
    """One key, in the forms in which it is stored.

    Attributes:
        salt: The salt of the records, or "" if no key has been recorded.
        digests: Its digests under that salt.
        headers: Its possible values in a message's header. They are unknown if it was taken from a recorded run.
    """

    salt: str
    digests: frozenset[int]
    headers: tuple[str, ...] = ()


def digest_key(salt: str, header: str) -> int:
    """Return the 64-bit digest under which a key is recorded."""
    digest = hashlib.blake2b(header.encode(errors="surrogatepass"), digest_size=8, key=salt.encode())
    return int.from_bytes(digest.digest(), signed=True)
