"""A fast path that pushes messages to one list with a transaction instead of a script.

It is equivalent to push.lua for a new sequence number, which cannot be a duplicate. One race remains: the reply is
lost, the message is retried on another connection, and only then does the server read the first attempt. The connection
therefore watches the sender's key, so that the retry's write aborts the first transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redis import exceptions

from celeriac.compat.redis_connection import socket_of_connection
from celeriac.stores.resp import encode_arguments, encode_arguments_as_bytes
from celeriac.transports.redis.client import Client, EncodedPushTransaction
from celeriac.transports.redis.errors import to_broker_error

_MULTI, _EXEC = b"*1\r\n$5\r\nMULTI\r\n", b"*1\r\n$4\r\nEXEC\r\n"
_STORED = b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:"
#: The number of reply lines for a transaction that was executed, and for one that was aborted.
_DONE_LINES, _ABORTED_LINES = 7, 5
#: Above this size, passing a message through Lua costs more than the round trip for WATCH.
_LONG_BYTES = 16 * 1024


def pre_encode_push_transaction(sender: str, into: str, kept_s: int) -> EncodedPushTransaction:
    """Pre-encode a push to the list `into`. The sender's key expires after `kept_s`."""
    return EncodedPushTransaction(
        sender,
        encode_arguments_as_bytes(("LPUSH", into)),
        b"*5\r\n" + encode_arguments_as_bytes(("SET", sender)),
        encode_arguments_as_bytes(("EX", kept_s))
        + _EXEC
        + b"*2\r\n"
        + encode_arguments_as_bytes(("WATCH", sender)),
    )


def _execute_raw_transaction(socket: Any, transaction: bytes) -> bytes:
    """Send a transaction and return the raw replies. Parsing them with redis-py would double the cost of a push."""
    socket.sendall(transaction)
    reply = b""
    while reply.count(b"\r\n") < (_DONE_LINES if b"\n*2\r\n" in reply else _ABORTED_LINES):
        more = socket.recv(4096)
        if not more:
            raise exceptions.ConnectionError("the server has closed the connection")
        reply += more
    return reply


class FastPublishClient(Client):
    """A Redis client that publishes with a MULTI/EXEC transaction, which is faster than a Lua script.

    It does so for large messages, and for small ones from a sender's second consecutive publish.
    """

    _may_watch = True
    _last_sender = ""
    _watching: tuple[Any, str] = None, ""

    def push_messages_without_script(
        self, by: EncodedPushTransaction, number: int, raws: Sequence[bytes]
    ) -> bool:
        """Publish messages with a transaction. Return False if nothing was stored, so that the caller uses the script.

        Raises:
            BrokerUnavailable: If the connection fails. The messages may have been stored.
        """
        if self._is_sharing:
            return False  # The WATCH could abort another client's transaction.
        with self._lock:
            try:
                connection = self._ensure_connection()
                if self._watching != (connection, by.sender):
                    is_long = sum(map(len, raws)) >= _LONG_BYTES
                    if not self._watch_sender_key(connection, by.sender, at_once=is_long):
                        return False
                begins = b"%b*%d\r\n%b" % (_MULTI, 2 + len(raws), by.before)
                digits = b"%d" % number
                ends = b"%b$%d\r\n%b\r\n%b" % (by.between, len(digits), digits, by.after)
                parts = (begins, *encode_arguments(raws), ends)
                reply = connection.call_within_deadline(
                    _execute_raw_transaction, socket_of_connection(connection), b"".join(parts)
                )
            except (exceptions.RedisError, OSError) as error:
                self._close_connection()
                raise to_broker_error(error, self.at) from error
            except BaseException:
                self._close_connection()
                raise
            if reply.startswith(_STORED):
                return True
            self.forget_sender_key_watch()
            if b"\n*2\r\n" in reply:
                # The queue's key is not a list, so LPUSH failed. Remove the sequence number that was recorded.
                self.run_command("DEL", by.sender)
            return False

    def forget_sender_key_watch(self) -> None:
        """Forget the WATCH, because a script is about to write the sender's key and would abort the transaction."""
        self._last_sender, self._watching = "", (None, "")

    def _watch_sender_key(self, connection: Any, sender: str, *, at_once: bool) -> bool:
        """Send WATCH for the key that holds the sender's sequence number, and return whether it is now watched.

        Unless `at_once` is true, nothing is sent for a sender's first publish.
        """
        is_first, self._last_sender = self._last_sender != sender, sender
        if (is_first and not at_once) or not self._may_watch:
            return False
        connection.send_packed_command(
            [b"*1\r\n$7\r\nUNWATCH\r\n*2\r\n" + encode_arguments_as_bytes(("WATCH", sender))]
        )
        for _ in range(2):
            try:
                connection.read_response()
            except exceptions.ResponseError:
                self._may_watch = False
        self._watching = connection, sender
        return self._may_watch
