"""An HTTP server for the suppliers' price lists, with a simulated outage.

`python -m servers.suppliers` runs it in a container, on port 8000.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PARTS = ("bolt-m4", "bolt-m6", "cable-1m", "cable-5m", "gear-20", "gear-40")


def price_list(supplier: str) -> str:
    """Return a supplier's price list as CSV. Every supplier offers all parts."""
    rows = [f"{part},{(len(supplier) * 7 + 13 * number) / 10:.2f}" for number, part in enumerate(PARTS, 1)]
    return "\n".join(("part,price", *rows, ""))


@contextmanager
def running(folder: Path, address: tuple[str, int] = ("127.0.0.1", 0)) -> Iterator[str]:
    """Serve the price lists and yield the server's URL.

    Every supplier responds with 503 while `folder` contains a file named `away`.
    """

    class Supplier(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            is_there = self.path == "/" or not (folder / "away").exists()
            self.send_response(200 if is_there else 503)
            self.end_headers()
            self.wfile.write(price_list(self.path.strip("/").removesuffix(".csv")).encode())

        def log_message(self, *_: object) -> None:
            """Disable the access log, because the tasks do their own logging."""

    with ThreadingHTTPServer(address, Supplier) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()


if __name__ == "__main__":
    with running(Path("data"), ("0.0.0.0", 8000)):
        threading.Event().wait()
