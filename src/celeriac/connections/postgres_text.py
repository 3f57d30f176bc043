"""Storing any text in a PostgreSQL database whose encoding is not UTF-8.

A character that the encoding lacks is stored as DEL and six hexadecimal digits, and restored when it is read. All other
characters are stored unchanged, so that other clients can read them. The escape is also valid inside a JSON string.
"""

import codecs
import re
from functools import cache

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import AdaptersMap, Dumper, Loader
from psycopg.pq import Format

_NOT_ASCII = re.compile(r"[^\x00-\x7f]")
_ESCAPE = re.compile(r"\x7f((?:0[0-9a-f]|10)[0-9a-f]{4})")


class TextEscaper:
    """Escapes the characters that one Python codec cannot encode."""

    def __init__(self, codec: str) -> None:
        self._codec = codec
        self._dumpers = [self._define_dumper(Format.BINARY), self._define_dumper(Format.TEXT)]
        self._loaders = [self._define_loader(Format.BINARY), self._define_loader(Format.TEXT)]

    def escape(self, text: str) -> str:
        return text if text.isascii() else _NOT_ASCII.sub(self._escape_character, text)

    def unescape(self, text: str) -> str:
        return _ESCAPE.sub(lambda found: chr(int(found[1], 16)), text)

    def register(self, adapters: AdaptersMap) -> None:
        """Apply the escapes to all text parameters and text columns of a connection."""
        for dumper in self._dumpers:
            adapters.register_dumper(str, dumper)
        for loader in self._loaders:
            for name in ("text", "varchar"):
                adapters.register_loader(name, loader)

    def _escape_character(self, found: re.Match[str]) -> str:
        character = found[0]
        is_storable = character.encode(self._codec, "ignore").decode(self._codec, "ignore") == character
        return character if is_storable else f"\x7f{ord(character):06x}"

    def _define_dumper(self, wire_format: Format) -> type[Dumper]:
        escape = self.escape

        class EscapingDumper(Dumper):
            format = wire_format
            # As with psycopg's own dumpers, the server infers the type of a parameter in text format.
            oid = psycopg.adapters.types["text"].oid if wire_format == Format.BINARY else 0

            def dump(self, obj: str) -> bytes:
                if "\0" in obj:
                    raise psycopg.DataError("PostgreSQL text fields cannot contain NUL (0x00) bytes")
                return escape(obj).encode()

        return EscapingDumper

    def _define_loader(self, wire_format: Format) -> type[Loader]:
        unescape = self.unescape

        class UnescapingLoader(Loader):
            format = wire_format

            def load(self, data: Buffer) -> str:
                return unescape(bytes(data).decode())

        return UnescapingLoader


@cache
def escaper_for_encoding(server_encoding: str) -> TextEscaper | None:
    """Return the escaper for a database's encoding, or None if the database stores any UTF-8 text."""
    if server_encoding in ("UTF8", "SQL_ASCII"):
        return None
    try:
        return TextEscaper(codecs.lookup(server_encoding.replace("WIN", "cp").replace("KOI8", "koi8_")).name)
    except LookupError:
        return TextEscaper("ascii")
