"""Counts the requests that a server receives during a block."""

import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager

import psycopg


@contextmanager
def counting_redis_requests(port: int) -> Iterator[Counter[str]]:
    requests: Counter[str] = Counter()
    with (
        socket.create_connection(("127.0.0.1", port)) as monitor,
        monitor.makefile(errors="replace") as lines,
    ):
        monitor.sendall(b"MONITOR\r\n")
        yield requests
        monitor.sendall(b"QUIT\r\n")
        for line in lines:
            client, _, command = line.partition("] ")
            if command and not client.endswith("lua") and "QUIT" not in command:
                requests[command[:100]] += 1


@contextmanager
def counting_statements(url: str) -> Iterator[Counter[str]]:
    requests: Counter[str] = Counter()
    with closing(psycopg.connect(url, autocommit=True)) as observer:
        observer.execute(
            "CREATE EXTENSION IF NOT EXISTS pg_stat_statements; SELECT pg_stat_statements_reset()"
        )
        yield requests
        query = "SELECT left(query, 100), calls FROM pg_stat_statements WHERE query !~ 'pg_stat_statements'"
        for statement, calls in observer.execute(query):
            requests[statement] += calls
