"""What workers and the recorder do for the stock Celery workers that share their Redis.

A stock worker does not know the sets in which Celeriac keeps delayed tasks. And only another stock worker requeues the
messages of one that was killed, so those of the last one would stay where they are.
"""

import json
import math
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress

lazy from celery import Celery
lazy from kombu.connection import Connection
lazy from kombu.entity import Queue

from celeriac.connections.scripts import ALSO_WHEN_FULL, LuaScript
from celeriac.events import emit
from celeriac.plan import Plan
from celeriac.system.loops import BackgroundLoop
from celeriac.transports.driver import Receiver
from celeriac.transports.redis.admin import RedisAdmin
from celeriac.transports.redis.reading import read_many
from celeriac.transports.redis.scripts import RELEASE_DUE, RESTORE_STOCK
from celeriac.transports.settings import BrokerSettings
lazy from celeriac.transports.redis.queues import PublishingChannel

#: How often one of the processes looks for due tasks, while there are stock workers.
_EVERY_S = 2.0
#: How often a process checks whether there are any. Some providers bill each request.
_IDLE_EVERY_S = 5.0
#: A stock worker without remote control cannot be seen, so a process looks for due tasks this often in any case.
_AT_LEAST_EVERY_S = 60.0
#: How often a process asks whether a stock worker is alive, and how long it waits for the replies.
_ASK_EVERY_S = 30.0
_REPLY_TIMEOUT_S = 2.0
_TIMEOUT_S = 5.0
_PAGE_SIZE = 100
#: KEYS: the turn. ARGV: its length in ms. Returns whether the caller has got it.
_TAKE_TURN = LuaScript(
    ALSO_WHEN_FULL + "return redis.call('SET', KEYS[1], '', 'NX', 'PX', ARGV[1]) and 1 or 0"
)


class StockQueueUpkeep(Receiver):
    """Releases the due tasks of queues without a Celeriac worker, and requeues those of dead stock workers."""

    def __init__(self, app: Celery, load_settings: Callable[[], BrokerSettings]) -> None:
        self._app = app
        self._load_settings = load_settings
        self._connection: Connection | None = None
        self._asked_at = -math.inf
        self._looked_at = -math.inf
        self._loop = BackgroundLoop(
            "stock-queues",
            self._run,
            _EVERY_S,
            first_delay_s=_EVERY_S,
            on_error=lambda error: emit("broker", "broker.trouble", error=getattr(error, "message", error)),
            on_stop=self._disconnect,
        )

    def start(self, queues: Callable[[], Iterable[Queue]]) -> None:
        self._loop.start()

    def stop(self) -> None:
        self._loop.stop()

    def _run(self) -> float:
        try:
            if self._connection is None:
                self._connection = self._load_settings().create_connection(_TIMEOUT_S)
                self._connection.ensure_connection(max_retries=0)
            channel: PublishingChannel = self._connection.default_channel
            has_stock_workers = channel.has_stock_bindings(self._app.control.mailbox.exchange.name)
            if not has_stock_workers and time.monotonic() - self._looked_at < _AT_LEAST_EVERY_S:
                return _IDLE_EVERY_S
            self._looked_at = time.monotonic()
            turn = f"{channel.global_keyprefix or ''}celeriac:upkeep"
            turn_ms = int(_EVERY_S * 900)
            if channel.dedicated_client.run_script(_TAKE_TURN, [turn], (turn_ms,)):
                self._release_due_tasks(channel)
                self._restore_tasks_of_dead_workers(channel)
        except Exception:
            self._disconnect()
            raise
        return _EVERY_S

    def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            with suppress(Exception):  # It may already be broken.
                connection.release()

    def _release_due_tasks(self, channel: PublishingChannel) -> None:
        server = channel.dedicated_client
        keys = channel.keys
        declared = {name.decode() for name in server.run_command("SMEMBERS", keys.queues)}
        queues = sorted({*declared, *self._app.amqp.queues})
        counts = read_many(server, keys, [("ZCARD", keys.delayed_set_key(queue)) for queue in queues])
        for queue, count in zip(queues, counts, strict=True):
            names = [*keys.priority_list_keys(queue), keys.delayed_set_key(queue), keys.leases_key(queue)]
            while count and server.run_script(RELEASE_DUE, names, ()):
                pass

    def _restore_tasks_of_dead_workers(self, channel: PublishingChannel) -> None:
        """Requeue the messages whose visibility timeout has passed, as a stock worker would."""
        if time.monotonic() - self._asked_at < _ASK_EVERY_S:
            return
        server = channel.dedicated_client
        index = (channel.global_keyprefix or "") + channel.unacked_index_key
        held = (channel.global_keyprefix or "") + channel.unacked_key
        visible_until = time.time() - float(channel.visibility_timeout)

        def read_tags(skipped: int) -> list[bytes]:
            limit = ("LIMIT", skipped, _PAGE_SIZE)
            tags: list[bytes] = server.run_command("ZRANGEBYSCORE", index, 0, repr(visible_until), *limit)
            return tags

        if not read_tags(0):
            return
        self._asked_at = time.monotonic()
        # A live one requeues them itself, and may have a longer timeout than this app.
        if self._is_any_stock_worker_alive():
            return
        skipped = 0
        while tags := read_tags(skipped):
            for tag in tags:
                entry = server.run_command("HGET", held, tag)
                lists, message = ([], "") if entry is None else _route_again(channel, entry)
                if entry is None or lists:
                    server.run_script(RESTORE_STOCK, [held, index, *lists], (tag, message))
                else:
                    skipped += 1

    def _is_any_stock_worker_alive(self) -> bool:
        with closing(RedisAdmin(self._load_settings())) as admin:
            names = admin.workers_without_lease()
        return bool(names and self._app.control.ping(names, timeout=_REPLY_TIMEOUT_S, limit=1))


def _route_again(channel: PublishingChannel, entry: bytes) -> tuple[list[str], str]:
    """Return the lists to which kombu would return a held message, if they are known, and the message."""
    try:
        payload, exchange, routing_key = json.loads(entry)
        payload["headers"]["redelivered"] = True
        payload["properties"]["delivery_info"]["redelivered"] = True
        priority = int(payload["properties"].get("priority") or 0)
    except ValueError, TypeError, KeyError:
        return [], ""
    queues = [routing_key]
    if exchange:
        queues = channel.typeof(exchange).lookup(channel.get_table(exchange), exchange, routing_key, None)
    # Stock workers read only these priorities by default.
    step = max(step for step in (0, 3, 6, 9) if step <= max(priority, 0))
    return [channel.keys.ready_list_key(queue, step) for queue in queues or ()], json.dumps(payload)


def count_held_messages(plan: Plan) -> int:
    """Return the number of messages that stock workers have fetched and not settled."""
    with closing(RedisAdmin(BrokerSettings.from_plan(plan))) as admin:
        return admin.count_messages_of_stock_workers()
