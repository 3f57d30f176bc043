"""A real RabbitMQ on free loopback ports, with a temporary data directory."""

import base64
import json
import os
import shutil
import signal
import socket
import subprocess
import time
import urllib.request
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from servers.redis_server import free_port

STARTS_WITHIN_S = 110.0
TRIES = 3
#: Debian's wrapper in the PATH changes to a user of its own; this is the program itself.
PROGRAM = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
#: The root directory of a newer Debian, which scripts/install-servers creates if the host has an old RabbitMQ. The
#: variable overrides it, and "/" selects the host.
NEWER = Path(os.environ.get("CELERIAC_TEST_RABBITMQ") or "/usr/local/lib/rabbitmq-newest")
_LOOPBACK_ONLY = "-kernel inet_dist_use_interface {127,0,0,1}"
#: The mounts are private to the server, and disappear when it exits.
_IN_NEWER = """\
mount --bind "$1" "$2/mnt" && mount --rbind /dev "$2/dev" && mount -t proc proc "$2/proc" || exit 1
shift && exec chroot "$@"
"""


@dataclass(frozen=True)
class RabbitMQServer:
    """A running server with its default user.

    `url` names its default virtual host. `management_port` is None if the management plugin is disabled.
    """

    port: int
    management_port: int | None = None

    @property
    def url(self) -> str:
        return f"amqp://guest:guest@127.0.0.1:{self.port}//"

    @property
    def api(self) -> str:
        """The URL of the management API, with its user."""
        assert self.management_port is not None, "started without management"
        return f"http://guest:guest@127.0.0.1:{self.management_port}/api/"

    def ask(self, method: str, path: str, content: object = None) -> Any:
        """Call the management API, as in `ask("GET", "queues/%2f")`."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.management_port}/api/{path}",
            method=method,
            data=None if content is None else json.dumps(content).encode(),
            headers={
                "Authorization": "Basic " + base64.b64encode(b"guest:guest").decode(),
                "Content-Type": "application/json",
            },
        )
        with urllib.request.urlopen(request, timeout=60) as answer:
            body = answer.read()
        return json.loads(body) if body else None

    def new_vhost(self) -> str:
        """Create an empty virtual host, and return its broker URL."""
        name = f"vhost-{uuid.uuid4().hex}"
        self.ask("PUT", f"vhosts/{name}", {})
        self.ask("PUT", f"permissions/{name}/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        return f"amqp://guest:guest@127.0.0.1:{self.port}/{name}"


@contextmanager
def running_rabbitmq(
    folder: Path,
    *,
    management: bool = False,
    settings: str = "",
    is_oldest: bool = False,
    files: Sequence[Path] = (),
) -> Iterator[RabbitMQServer]:
    """Run the newest available RabbitMQ in `folder` until the block ends.

    `is_oldest` selects the system's own version instead. `management` enables the management plugin, which slows
    the start. `settings` are extra lines for rabbitmq.conf, and `files` are copied to the directory that they refer
    to as "{folder}".

    Raises:
        FileNotFoundError: If it is not installed.
        TimeoutError: If it does not respond. The message includes its log.
    """
    with running_node(
        folder, management=management, settings=settings, is_oldest=is_oldest, files=files
    ) as node:
        yield node.server


@contextmanager
def running_node(
    folder: Path,
    *,
    management: bool = False,
    settings: str = "",
    is_oldest: bool = False,
    files: Sequence[Path] = (),
) -> Iterator[RabbitMQNode]:
    """Like `running_rabbitmq`, but yield a node that can be killed, frozen and restarted."""
    root = None if is_oldest or not has_newer_rabbitmq() else NEWER
    node = _start_node(folder, management, settings, root, files)
    try:
        yield node
    finally:
        node.kill()


@contextmanager
def running_cluster(folder: Path, size: int = 3) -> Iterator[list[RabbitMQNode]]:
    """Run a cluster of the newest available RabbitMQ in `folder` until the block ends."""
    root = NEWER if has_newer_rabbitmq() else None
    nodes: list[RabbitMQNode] = []
    with ExitStack() as stack:
        for number in range(size):
            node = RabbitMQNode(folder / f"member-{number}", False, "", root, peers=tuple(nodes))
            stack.callback(node.kill)
            node.wait()
            nodes.append(node)
        status = json.loads(nodes[0].control("cluster_status", "--formatter", "json"))
        assert len(status["running_nodes"]) == size, status
        yield nodes


def has_newer_rabbitmq() -> bool:
    """Return whether a RabbitMQ newer than the system's is installed and can be started."""
    return NEWER.is_dir() and not NEWER.samefile("/") and os.geteuid() == 0


def _start_node(
    folder: Path, management: bool, settings: str, root: Path | None, files: Sequence[Path]
) -> RabbitMQNode:
    """Start a node on four free ports. Another process may take one of them before the node binds it."""
    for attempt in range(1, TRIES + 1):
        node = RabbitMQNode(folder / f"node-{attempt}", management, settings, root, files)
        try:
            node.wait()
        except TimeoutError:
            has_ended = node.process.poll() is not None
            node.kill()
            if not has_ended or attempt == TRIES:
                raise
        else:
            return node
    raise AssertionError("unreachable")


class RabbitMQNode:
    """One RabbitMQ server and its epmd. `root` is the root directory to run it in, or None for the host.

    A node joins the cluster of its `peers`, and uses the epmd of the first.
    """

    def __init__(
        self,
        folder: Path,
        management: bool,
        settings: str,
        root: Path | None,
        files: Sequence[Path] = (),
        peers: Sequence[RabbitMQNode] = (),
    ) -> None:
        epmd = shutil.which("epmd")
        if epmd is None or not PROGRAM.exists():
            raise FileNotFoundError("rabbitmq-server is not installed: run scripts/install-servers")
        folder.mkdir()
        seen = folder if root is None else Path("/mnt")
        settings = settings.replace("{folder}", str(seen))
        for file in files:
            shutil.copy(file, folder)
        port, names_port = free_port(), peers[0]._names_port if peers else free_port()
        self.name, self._names_port, self._folder = f"celeriac-{port}@localhost", names_port, folder
        if peers:
            shutil.copy(peers[0]._folder / ".erlang.cookie", folder)
            for number, member in enumerate([*peers, self], start=1):
                settings += f"cluster_formation.classic_config.nodes.{number} = {member.name}\n"
        self.server = RabbitMQServer(port, free_port() if management else None)
        plugins, config = folder / "plugins", folder / "rabbitmq.conf"
        plugins.write_text("[rabbitmq_management].\n" if management else "[].\n")
        # Queues are counted every second, where the plugin's default is five.
        config.write_text(
            f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {self.server.management_port}\n"
            f"collect_statistics_interval = 1000\n{settings}"
            if management
            else settings
        )
        environ = {
            **os.environ,
            "HOME": str(seen),
            "ERL_EPMD_PORT": str(names_port),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(port),
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": _LOOPBACK_ONLY,
            "RABBITMQ_CTL_ERL_ARGS": _LOOPBACK_ONLY,
            "RABBITMQ_MNESIA_BASE": str(seen / "mnesia"),
            "RABBITMQ_LOG_BASE": str(seen / "log"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(seen / plugins.name),
            "RABBITMQ_CONFIG_FILE": str(seen / config.name),
            "RABBITMQ_PID_FILE": str(seen / "pid"),
        }
        self._launcher: list[str | Path] = []
        if root is not None:
            self._launcher = ["unshare", "--mount", "sh", "-c", _IN_NEWER, "rabbitmq", folder, root]
        self._environ = environ
        self._epmd = None if peers else [epmd, "-port", str(names_port)]
        self._names: subprocess.Popen[bytes] | None = None
        self._log = folder / "output.log"
        self.start()

    def start(self) -> None:
        """Start both processes, keeping any data from an earlier run."""
        if self._epmd is not None and self._names is None:
            self._names = subprocess.Popen(self._epmd, env=self._environ, stdin=subprocess.DEVNULL)
        with self._log.open("ab") as out:
            self.process = subprocess.Popen(
                [*self._launcher, PROGRAM],
                env=self._environ,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )

    def wait(self) -> None:
        """Wait until the server accepts connections.

        Raises:
            TimeoutError: If it has exited or does not respond. The message includes its log.
        """
        _wait_until_it_listens(self.server.port, self.process, self._log)
        if self.server.management_port is not None:
            _wait_until_it_counts(self.server, self.process, self._log)

    def control(self, *arguments: str, program: str = "rabbitmqctl") -> str:
        """Run one of RabbitMQ's command-line tools on this node, and return its output."""
        port = str(free_port())
        done = subprocess.run(
            [*self._launcher, PROGRAM.with_name(program), *arguments],
            env=self._environ | {"RABBITMQ_CTL_DIST_PORT_MIN": port, "RABBITMQ_CTL_DIST_PORT_MAX": port},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * STARTS_WITHIN_S,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def stop(self) -> None:
        """Shut the server down cleanly. Its epmd keeps running for the other nodes."""
        self.control("stop")
        self.process.wait(STARTS_WITHIN_S)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the server, so that it accepts connections but never responds."""
        os.killpg(self.process.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.killpg(self.process.pid, signal.SIGCONT)

    def kill(self) -> None:
        """Kill both processes, if they are still running."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        names, self._names = self._names, None
        if names is not None:
            names.kill()
            names.wait()


def _wait_until_it_counts(running: RabbitMQServer, server: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + STARTS_WITHIN_S
    while True:
        try:
            running.ask("GET", "overview")
        except OSError as not_yet:
            if server.poll() is not None or time.monotonic() > deadline:
                raise TimeoutError(
                    f"the management of RabbitMQ does not answer: {log.read_text(errors='replace')}"
                ) from not_yet
            time.sleep(0.05)
        else:
            return


def _wait_until_it_listens(port: int, server: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + STARTS_WITHIN_S
    while True:
        try:
            with socket.create_connection(("127.0.0.1", port), timeout=1.0) as probe:
                probe.sendall(b"AMQP\x00\x00\x09\x01")
                if probe.recv(1):
                    return
        except OSError:
            pass
        if server.poll() is not None or time.monotonic() > deadline:
            raise TimeoutError(f"RabbitMQ on port {port} does not answer: {log.read_text(errors='replace')}")
        time.sleep(0.05)
