"""Looking at the queues of RabbitMQ, SQS and a stock Redis without consuming from them.

kombu tells of every queue how many messages are ready; RabbitMQ's management API, where the plan names it
(`broker_api`), also what workers have in hand, and how long the oldest message has waited.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection
from typing import Any, TypeVar

from celery import Celery
from kombu.exceptions import ChannelError

from celeriac import wire
from celeriac.compat.kombu import list_of
from celeriac.observe.metrics.rabbitmq_api import api_of, oldest_age_of, unacked_of
from celeriac.observe.metrics.sources import BrokerReading
from celeriac.plan.brokers import capabilities_at
from celeriac.transports.rabbitmq.delays import count_delayed
from celeriac.transports.view import QueueState

#: what the delayed messages of all queues of RabbitMQ are shown as
DELAYED = "celery_delayed"
#: AMQP's reply to a passive declaration of what is not there
_NOT_FOUND = "404"
#: no broker may keep a scrape waiting; seconds
_TIMEOUT_S = 2.0
#: how long a management API that has not answered is left alone, seconds
_REST_S = 30.0

Answer = TypeVar("Answer")


class KombuBroker:
    """A BrokerSource over a kept connection, for use by one thread.

    Ready messages and consumers are asked for by passive declaration. On Redis that sums the lists of all priorities;
    the oldest age comes from the ends of these lists, and unacked messages are counted for all queues together, with
    delayed ones among them: stock Redis keeps both there. RabbitMQ tells a client neither, but its management API does,
    where the plan names it. Its delayed messages wait in the same place, whatever queue they are of, and are shown as
    a queue of their own. SQS counts ready, delayed and held ones of each queue, and knows no consumers.

    only: these queues, and no delayed messages of RabbitMQ; None: all of the app's, and its letters queue.
    """

    def __init__(self, app: Celery, only: Collection[str] | None = None) -> None:
        self._app: Any = app
        self._only = only
        self._connection: Any = None
        self._ask_again_at = 0.0

    def __call__(self) -> BrokerReading:
        """Look at the queues now.

        Raises: the transport's errors; the next call connects anew.
        """
        if self._connection is None:
            self._connection = self._app.connection_for_read(connect_timeout=_TIMEOUT_S)
        try:
            self._connection.ensure_connection(max_retries=0, timeout=_TIMEOUT_S)
            return self._read()
        except Exception:
            connection, self._connection = self._connection, None
            connection.collect(_TIMEOUT_S)
            raise

    def _read(self) -> BrokerReading:
        names = self._only
        if names is None:
            names = dict.fromkeys([*self._app.amqp.queues, self._app.celeriac.plan.letters.queue])
        broker = capabilities_at(self._connection)
        is_redis = broker.is_store
        queues, with_workers = [], self._ask(unacked_of)
        for name in names:
            # A channel of its own for each: RabbitMQ closes it when the queue is not there.
            with self._connection.channel() as channel:
                if hasattr(channel, "counts"):
                    queues.append(_counted(channel, name))
                    continue
                ready, consumers = _declared(channel, name)
                if is_redis:
                    oldest = _oldest_age_s(channel, name)
                elif ready:
                    oldest = self._ask(oldest_age_of, name)
                else:
                    oldest = None if with_workers is None else 0.0
                queues.append(
                    QueueState(
                        name=name,
                        ready=ready,
                        unacked=None if with_workers is None else with_workers.get(name, 0),
                        oldest_age_s=oldest,
                        consumers=None if is_redis else consumers,
                    )
                )
        if broker.delays == "queues" and self._only is None:
            with self._connection.channel() as channel:
                if delayed := count_delayed(channel):
                    queues.append(QueueState(name=DELAYED, ready=0, delayed=delayed))
        unacked = None
        if is_redis:
            with self._connection.channel() as channel:
                unacked = int(channel.client.zcard(channel.unacked_index_key))
        return BrokerReading(queues=queues, unacked=unacked)

    def _ask(self, question: Callable[..., Answer], *about: str) -> Answer | None:
        """Ask RabbitMQ's management API, if there is one; where it does not answer, not again for a while."""
        api = api_of(self._app.celeriac.plan)
        if api is None or time.monotonic() < self._ask_again_at:
            return None
        try:
            return question(api, self._connection.virtual_host or "/", *about)
        except (OSError, ValueError, LookupError):
            self._ask_again_at = time.monotonic() + _REST_S
            return None


def _counted(channel: Any, queue: str) -> QueueState:
    ready, delayed, held = channel.counts(queue)
    return QueueState(name=queue, ready=ready, delayed=delayed, unacked=held, consumers=None)


def _declared(channel: Any, queue: str) -> tuple[int, int]:
    """Ask for ready messages and consumers; a queue that is not there yet is empty."""
    try:
        found = channel.queue_declare(queue=queue, passive=True)
    except ChannelError as error:
        # A number on RabbitMQ, text on Redis.
        if str(error.reply_code) != _NOT_FOUND:
            raise
        return 0, 0
    return int(found.message_count), int(found.consumer_count)


def _oldest_age_s(channel: Any, queue: str) -> float | None:
    """Return how long the oldest message of all priorities has waited, as its sender has stamped it.

    0.0 if none waits; None if no sender has said when.
    """
    # kombu pushes on the left and pops on the right.
    ends = (channel.client.lindex(list_of(channel, queue, step), -1) for step in channel.priority_steps)
    waiting = [raw for raw in ends if raw]
    sent = [at for raw in waiting if (at := _sent_at(raw)) is not None]
    if waiting and not sent:
        return None
    return max(time.time() - min(sent), 0.0) if sent else 0.0


def _sent_at(raw: bytes | str) -> float | None:
    try:
        sent = json.loads(raw)["headers"][wire.SENT]
    except (ValueError, KeyError, TypeError):
        return None
    return float(sent) if isinstance(sent, int | float) else None
