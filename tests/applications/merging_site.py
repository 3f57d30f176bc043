"""A shop that can send a call in each of the ways that merging must cover."""

from collections.abc import Callable
from contextlib import closing
from typing import Any
from uuid import uuid4

import sqlalchemy
from celery import Celery, group

import celeriac
from applications.inline_shop import MakeShop, Shop
from celeriac import Policy
from celeriac.plan import Sending
from celeriac.plan.tables.tasks import Outbox as OutboxSettings
from celeriac.publish.draining import make_stored_message_sender
from celeriac.publish.outbox.relay import drain_outbox
from celeriac.publish.outbox.store import Outbox
from support.messages import move_all


class Site:
    """A shop with an outbox, whose task "echo" returns its first argument."""

    def __init__(self, make_shop: MakeShop, database: str, policy: Policy, **plan: Any) -> None:
        sending = Sending(outbox=OutboxSettings(database=database))
        self.shop: Shop = make_shop(tasks={"echo": policy}, sending=sending, **plan)
        self.engine = sqlalchemy.create_engine(database, poolclass=sqlalchemy.NullPool)
        tables = sqlalchemy.MetaData()
        celeriac.outbox_table(tables)
        tables.create_all(self.engine)
        self.during_run: Callable[[], object] = lambda: None
        self.log: list[str] = []

        def echo(value: Any, key: str = "k") -> Any:
            self.shop.ran.append(value)
            self.during_run()
            if value == "bad":
                raise ValueError(value)
            return value

        self.echo = self.shop.task(echo)

    def relay(self) -> None:
        with closing(Outbox(self.shop.plan)) as outbox:
            drain_outbox(outbox, make_stored_message_sender(self.shop.app))

    def send(self, way: str, *args: Any) -> Any:
        app = self.shop.app
        match way:
            case "outbox":
                with self.engine.begin() as connection, celeriac.outbox(connection):
                    result = self.echo.delay(*args)
                self.relay()
                return result
            case "send_task":
                return app.send_task("echo", args)
            case "group":
                return group([self.echo.s(*args)], app=app).delay().results[0]
            case "task_id":
                return self.echo.apply_async(args, task_id=str(uuid4()))
            case "link_error":
                return self.echo.apply_async(args, link_error=self.shop.b.si("errback"))
            case "stock":
                with Celery(broker=app.conf.broker_url, set_as_current=False) as stock:
                    sent = stock.send_task(
                        "echo", args, queue=app.conf.task_default_queue, ignore_result=False
                    )
                return app.AsyncResult(sent.id)
        return self.echo.delay(*args)

    def hold_back(self, *args: Any, **options: Any) -> Any:
        """Send a call that is due, and keep the worker from receiving it."""
        result = self.echo.apply_async(args, **options)
        move_all(self.shop.app, "idle")
        return result

    def finish(self, results: list[Any]) -> list[Any]:
        self.shop.work(lambda: all(result.ready() for result in results))
        return [result.result for result in results]


OpenSite = Callable[..., Site]
