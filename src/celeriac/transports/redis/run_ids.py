"""The `RunIdStore` of the Redis broker: one set for each task, beside the keys of its queue."""

from typing import Any

lazy from kombu.connection import Connection

from celeriac.transports.driver import RUN_IDS_KEPT_S
from celeriac.transports.redis.scripts import ADD_RUN_ID
lazy from celeriac.transports.redis.queues import PublishingChannel


class RedisRunIds:
    """Stores run ids through a kombu connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def read(self, queue: str, task_id: str) -> set[str]:
        return {run_id.decode() for run_id in self._run("SMEMBERS", queue, task_id)}

    def add(self, queue: str, task_id: str, run_id: str) -> None:
        channel: PublishingChannel = self._connection.default_channel
        key = channel.keys.run_ids_key(queue, task_id)
        channel.dedicated_client.run_script(ADD_RUN_ID, [key], (run_id, RUN_IDS_KEPT_S))

    def remove(self, queue: str, task_id: str, run_id: str) -> bool:
        return bool(self._run("SREM", queue, task_id, run_id))

    def clear(self, queue: str, task_id: str) -> None:
        self._run("DEL", queue, task_id)

    def _run(self, command: str, queue: str, task_id: str, *arguments: str) -> Any:
        channel: PublishingChannel = self._connection.default_channel
        return channel.dedicated_client.run_command(
            command, channel.keys.run_ids_key(queue, task_id), *arguments
        )
