"""An application that steps into Celery's best-known traps, on stock Celery or with a plan."""

import faulthandler
import io
import logging.handlers
import os
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import weakref
from pathlib import Path

import numpy  # noqa: F401 - its threads handle a fork
import psycopg
import redis
import sqlalchemy as sa
from celery import Celery
from celery.exceptions import Ignore

BROKER, DATABASE = os.environ["BROKER"], os.environ["DATABASE"]

app = Celery("shop", broker=BROKER, backend=BROKER)
app.conf.task_default_queue = "default"
if os.environ["SYSTEM"] != "stock":
    import celeriac

    celeriac.adopt(app)

engine = sa.create_engine(DATABASE.replace("postgresql:", "postgresql+psycopg:"))
in_memory = sa.create_engine("sqlite://", poolclass=sa.StaticPool, connect_args={"check_same_thread": False})
with engine.connect() as connection:
    IMPORT_SESSION = connection.scalar(sa.text("SELECT pg_backend_pid()"))
with in_memory.begin() as connection:
    connection.execute(sa.text("CREATE TABLE prices AS SELECT 7 AS price"))

cache = redis.Redis.from_url(BROKER)
cache.ping()
collector = socket.create_server(("127.0.0.1", 0))
handler = logging.handlers.SocketHandler(*collector.getsockname())
handler.createSocket()

if os.environ.get("HOLDS_CONNECTIONS"):
    direct, checked_out = psycopg.connect(DATABASE), engine.connect()
    subscription = cache.pubsub()
    subscription.subscribe("news")
    file = sqlite3.connect("own.db")


@app.task(name="sessions")
def sessions():
    with engine.connect() as connection, in_memory.connect() as prices:
        own = connection.scalar(sa.text("SELECT pg_backend_pid()"))
        return {"shared": own == IMPORT_SESSION, "price": prices.scalar(sa.text("SELECT price FROM prices"))}


class Pages:
    """Stands for a large value."""


class Unpicklable(Exception):
    def __init__(self):
        super().__init__(threading.Lock())


PAGES = weakref.WeakSet()


def parse():
    PAGES.add(pages := Pages())
    raise ValueError(len([pages]))


@app.task(name="convert", bind=True)
def convert(self, ending):
    PAGES.add(pages := Pages())
    try:
        parse()
    except ValueError as error:
        error.pages = Pages()
        PAGES.add(error.pages)
        if ending == "retry":
            raise self.retry(countdown=0, max_retries=2, exc=KeyError(len([pages]))) from error
        if ending == "ignore":
            self.update_state(state="SUCCESS")
        raise {"error": KeyError, "unpicklable": Unpicklable, "ignore": Ignore}[ending]() from error


@app.task(name="count_pages")
def count_pages():
    return len(PAGES)


USES = {
    "print": lambda: print("mark-print"),
    "encoding": lambda: print(b"mark-encoding".decode(sys.stdout.encoding, sys.stdout.errors)),
    "buffer": lambda: sys.stdout.buffer.write(b"mark-buffer\n"),
    "wrapper": lambda: print("mark-wrapper", file=io.TextIOWrapper(sys.stdout.buffer, "utf-8"), flush=True),
    "reconfigure": lambda: print("mark-reconfigure", sys.stdout.reconfigure(encoding="utf-8")),
    "fileno": lambda: os.write(sys.stderr.fileno(), b"mark-fileno\n"),
    "command": lambda: subprocess.run(["echo", "mark-command"], stdout=sys.stdout, check=True),
    "with": lambda: print("mark-with", sys.stdout.__enter__().__exit__(None, None, None)),
    "faulthandler": lambda: print("mark-faulthandler", faulthandler.enable()),
}


@app.task(name="use_stream")
def use_stream(name):
    USES[name]()


@app.task(name="store", bind=True)
def store(self, state, meta):
    self.update_state(state=tuple(state) if isinstance(state, list) else state, meta=meta)
    raise Ignore


@app.task(name="wait")
def wait():
    Path("started").write_text(str(os.getpid()))
    while not Path("gate").exists():
        time.sleep(0.05)
    return "finished"
