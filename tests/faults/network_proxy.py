"""A loopback proxy that stands for the network between one host and one server. It needs no privileges."""

import socket
import threading
import time
from contextlib import suppress
from urllib.parse import urlsplit


class _Flow:
    """One connection. A forgotten one carries nothing ever again, and a delayed one waits for its release."""

    def __init__(self, client: socket.socket) -> None:
        self.client = client
        self.server: socket.socket | None = None
        self.is_forgotten = self.is_delayed = False
        self.has_held_request = False


class NetworkLink:
    """Forwards connections to a local server, and injects silent faults.

    As with TCP, data that is sent during a cut arrives after it, even if the sender has closed its socket by then.
    Unlike a real cut, connecting succeeds, and the first request then gets no reply.
    """

    def __init__(self, server_url: str) -> None:
        parts = urlsplit(server_url)
        self._server_address = ("127.0.0.1", parts.port)
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        port = self._listener.getsockname()[1]
        #: The server's URL as seen through this link.
        self.url = server_url.replace(f":{parts.port}", f":{port}")
        #: The bandwidth of each connection in each direction, if it is limited.
        self.bytes_per_s: float | None = None
        self._changed = threading.Condition()
        self._flows: list[_Flow] = []
        self._drops_requests = self._drops_replies = self._refuses = self._is_closed = False
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> NetworkLink:
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
            flows = list(self._flows)
        for each in (self._listener, *(end for flow in flows for end in (flow.client, flow.server))):
            _hang_up(each)

    def cut(self, *, requests: bool = True, replies: bool = True) -> None:
        """Stop one or both directions of all connections until `heal`."""
        with self._changed:
            self._drops_requests, self._drops_replies = requests, replies

    def refuse(self) -> None:
        """Close all connections, and each new one until `heal`, as a server does that is restarting."""
        with self._changed:
            self._refuses = True
            flows = list(self._flows)
        for end in (end for flow in flows for end in (flow.client, flow.server)):
            _hang_up(end)

    def forget(self) -> None:
        """Silence the open connections for good, as a NAT does when it loses its table. New connections work."""
        with self._changed:
            for flow in self._flows:
                flow.is_forgotten = True

    def delay_requests(self) -> None:
        """Hold the requests of the open connections until `heal`, so that those of new connections overtake them."""
        with self._changed:
            for flow in self._flows:
                flow.is_delayed = True

    def heal(self) -> None:
        """End cuts, refusals and delays, and deliver what they have held."""
        with self._changed:
            self._drops_requests = self._drops_replies = self._refuses = False
            for flow in self._flows:
                flow.is_delayed = False
            self._changed.notify_all()

    @property
    def has_undelivered_requests(self) -> bool:
        """Whether a request that a cut or a delay has held is still to reach the server."""
        with self._changed:
            return any(flow.has_held_request and not flow.is_forgotten for flow in self._flows)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                flow = _Flow(self._listener.accept()[0])
                with self._changed:
                    self._flows.append(flow)
                threading.Thread(target=self._serve, args=(flow,), daemon=True).start()

    def _serve(self, flow: _Flow) -> None:
        with suppress(OSError):
            self._wait_for_passage(flow, is_request=True)
            flow.server = socket.create_connection(self._server_address)
            for end in (flow.client, flow.server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            replies = threading.Thread(target=self._carry, args=(flow, flow.server, flow.client), daemon=True)
            replies.start()
            self._carry(flow, flow.client, flow.server)
            replies.join()
        for each in (flow.client, flow.server):
            _hang_up(each)
        with self._changed:
            self._flows.remove(flow)

    def _carry(self, flow: _Flow, source: socket.socket, target: socket.socket) -> None:
        is_request = source is flow.client
        with suppress(OSError):
            while chunk := source.recv(65536):
                if is_request:
                    flow.has_held_request = True
                self._wait_for_passage(flow, is_request=is_request)
                if bytes_per_s := self.bytes_per_s:
                    time.sleep(len(chunk) / bytes_per_s)
                with suppress(OSError):
                    target.sendall(chunk)
                if is_request:
                    flow.has_held_request = False
        with suppress(OSError):
            # The end of a connection has to cross the network too.
            self._wait_for_passage(flow, is_request=is_request)
            target.shutdown(socket.SHUT_WR)

    def _wait_for_passage(self, flow: _Flow, *, is_request: bool) -> None:
        def is_blocked() -> bool:
            is_cut = self._drops_requests or flow.is_delayed if is_request else self._drops_replies
            return is_cut or flow.is_forgotten

        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or not is_blocked())
            if self._is_closed or self._refuses:
                raise ConnectionAbortedError


def _hang_up(end: socket.socket | None) -> None:
    if end is not None:
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
        end.close()
