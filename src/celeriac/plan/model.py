"""The plan: what a team declares once, and which policy governs a task."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from datetime import timedelta
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Any

import msgspec

from celeriac import redaction
from celeriac.plan.brokers import coordination_beside, file_beside, results_beside
from celeriac.plan.tables import OneOrMore, Range, Secret
from celeriac.plan.tables.deploying import Deploy
from celeriac.plan.tables.observing import Alerts, Console, Flower, Logs, Metrics, Sentry, Tracing
from celeriac.plan.tables.queues import Pool, Queue
from celeriac.plan.tables.schedules import Beat, Schedule
from celeriac.plan.tables.security import Security
from celeriac.plan.tables.tasks import Letters, Policy, Records, Sending, SharedLimit

_WILDCARD = re.compile(r"[*?]|\[[^\]]*\]?")


class Variable(msgspec.Struct, frozen=True, kw_only=True):
    """A variable of the environment that a plan reads.

    default: what it is when unset; None: the places that read it do not agree on one.
    required: some place has no default for it, so it must be set.
    at: the keys it fills in, like "[flower].auth".
    secret: one of them is a secret, or an address that holds a password.
    whole: at every place it is all of the value, not a part of it.
    """

    name: str
    default: str | None = None
    required: bool = False
    at: tuple[str, ...] = ()
    secret: bool = False
    whole: bool = True


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The whole declaration, with environments and variables already resolved.

    name: what the app is called.
    app: dotted path of an existing Celery app ("proj.celery:app"); None: Celeriac makes one named `name`.
    imports: modules that define tasks.
    broker: URL of the broker; sqlite, redis, rediss, redis+socket, redis+cluster, rediss+cluster, sentinel, amqp,
        amqps, pyamqp, sqs, memory or filesystem. Of several, the first that can be reached at start is used; after that
        nothing is switched.
    broker_api: RabbitMQ's management API, like "http://user:password@host:15672": tells `celeriac queues`, the doctor,
        the metrics and Flower what the broker itself does not.
    results: URL of the result backend, like postgresql://; empty: beside the broker (SQLite and Redis), else
        `.celeriac/results.db`.
    state: SQL URL of the records; empty: beside the broker (SQLite), else `.celeriac/records.db`.
    coordination: URL of what processes agree by (leases, claims): redis, rediss, sqlite or postgresql; empty: a Redis
        broker itself where `state` is a file, else `state`.
    needs: URLs of what the tasks need, like mongodb://host, tcp://host:port or https://host/health: `up` and workers
        start once all of them answer. Empty ones are left out.
    needs_within: how long they wait before they end with an error.
    queues: the queues by name.
    pools: the pools by name.
    tasks: glob over task names -> policy; `policy_for` picks the most exact.
    limits: what tasks of different names share, by name.
    schedules: the schedules by name.
    celery: settings of Celery by their own names, which win over Celeriac's; what the app's code says wins over them.
    sending: how long sending may take, and what becomes of a task when the broker is away.
    security: what of tasks is sealed, and who may send them.
    letters: how dead letters are kept.
    beat: how the schedules are led.
    records: the history of task runs; None: none is kept.
    metrics: where metrics and health are served; None: nowhere.
    console: where the console is served; None: `celeriac up` serves it to this host.
    flower: the Flower to run; None: none.
    flowers: further ones by name, say one for each group of pools.
    logs: how processes log; None: as the app itself says.
    tracing: where spans go; None: nowhere.
    sentry: where failures are reported; None: nowhere.
    deploy: where `celeriac render` takes it to.
    alerts: when somebody is woken.
    brokers: the brokers to choose from, in order; empty if there is only one. In Python they are given here.
    because: why `broker` was chosen among `brokers`; None: it was not chosen yet, and is the first.
    variables: what it reads from the environment, in the order in which it names them.
    beside_broker: which of the URLs above were left out, and so follow the broker.
    folder: relative sqlite paths and the state folder `.celeriac/` are taken from here.
    source: the file it was read from, None if built in Python.
    environments: the names of those the file can lay over it.
    environment: the name of the environment laid over the file, if any.
    """

    name: str = "celeriac"
    app: str | None = None
    imports: tuple[str, ...] = ()
    broker: Annotated[str, OneOrMore()] = "sqlite:///.celeriac/broker.db"
    broker_api: Annotated[str, Secret()] = ""
    results: str = ""
    state: str = ""
    coordination: str = ""
    needs: tuple[str, ...] = ()
    # Whatever runs the processes gives them two minutes to start.
    needs_within: Annotated[timedelta, Range(0, 100)] = timedelta(seconds=60)
    queues: dict[str, Queue] = {}
    pools: dict[str, Pool] = {}
    tasks: dict[str, Policy] = {}
    limits: dict[str, SharedLimit] = {}
    schedules: dict[str, Schedule] = {}
    celery: dict[str, Any] = {}
    sending: Sending = Sending()
    security: Security = Security()
    letters: Letters = Letters()
    beat: Beat = Beat()
    records: Records | None = None
    metrics: Metrics | None = None
    console: Console | None = None
    flower: Flower | None = None
    flowers: dict[str, Flower] = {}
    logs: Logs | None = None
    tracing: Tracing | None = None
    sentry: Sentry | None = None
    deploy: Deploy = Deploy()
    alerts: Alerts = Alerts()
    brokers: tuple[str, ...] = ()
    because: str | None = None
    variables: tuple[Variable, ...] = ()
    beside_broker: tuple[str, ...] = ()
    folder: Path = Path()
    source: Path | None = None
    environments: tuple[str, ...] = ()
    environment: str | None = None

    def __post_init__(self) -> None:
        if isinstance(self.broker, list | tuple):
            msgspec.structs.force_setattr(self, "brokers", tuple(self.broker))
        if self.brokers and isinstance(self.brokers, tuple) and self.broker not in self.brokers:
            msgspec.structs.force_setattr(self, "broker", self.brokers[0])
        left_out = [name for name in ("results", "state", "coordination") if not getattr(self, name)]
        if left_out:
            kept = self.beside_broker if isinstance(self.beside_broker, tuple) else ()
            msgspec.structs.force_setattr(self, "beside_broker", (*kept, *left_out))
        if not self.results:
            msgspec.structs.force_setattr(self, "results", results_beside(self.broker))
        if not self.state:
            msgspec.structs.force_setattr(self, "state", file_beside(self.broker, "records.db"))
        if not self.coordination:
            msgspec.structs.force_setattr(self, "coordination", coordination_beside(self.broker, self.state))
        # A plan built in Python may hold values of any type until `check` has judged it.
        with suppress(AttributeError, TypeError):
            self._hide_secrets()

    def _hide_secrets(self) -> None:
        """Have this process hide the secrets of the plan, and those of its environment, in whatever it says."""
        flowers = [each for each in (self.flower, *self.flowers.values()) if each]
        urls = [*self.candidates, self.results, self.state, self.coordination, *self.needs]
        urls += [self.broker_api, *(each.broker_api for each in flowers)] + (
            [self.sentry.dsn] if self.sentry else []
        )
        urls += [self.sending.outbox.database] if self.sending.outbox else []
        users = [each.auth for each in (self.metrics, self.console, *flowers) if each]
        secrets = [self.security.signing_key, *self.security.keys.split(",")]
        secrets += [user.partition(":")[2] for auth in users for user in (auth, *auth.split(","))]
        secrets += [os.environ.get(name, "") for name in self.deploy.secrets]
        redaction.learn(urls, secrets, os.environ)

    @property
    def candidates(self) -> tuple[str, ...]:
        """The brokers that may come to be used: `brokers` in order, or the only one."""
        return self.brokers or (self.broker,)

    def on(self, broker: str, because: str) -> Plan:
        """Return the plan with this one of its `brokers` chosen; what was left out beside the broker goes with it."""
        return msgspec.structs.replace(
            self,
            broker=broker,
            because=because,
            beside_broker=(),
            **dict.fromkeys(self.beside_broker, ""),
        )

    @property
    def default_queue(self) -> str:
        """The queue of a task that no policy routes: "default" if declared, else the first one, else "celery"."""
        return "default" if "default" in self.queues else next(iter(self.queues), "celery")

    @property
    def state_folder(self) -> Path:
        """The folder `.celeriac/`, where everything of this project lives at run time."""
        return self.folder / ".celeriac"


def policy_for(plan: Plan, task_name: str) -> Policy:
    """Return the policy of the entry that `entry_for` finds, whole: entries are never merged.

    Returns: an empty Policy if nothing matches.
    """
    entry = entry_for(plan, task_name)
    return Policy() if entry is None else plan.tasks[entry]


def entry_for(plan: Plan, task_name: str) -> str | None:
    """Return the most exact glob of the plan that matches; None if none does.

    Exactness: the full name first; then the glob with the longest text before its first wildcard; then the one with
    the most characters that are not wildcards; then the one written first in the plan.
    Globs: `*` any text, dots included; `?` one character; `[ab]` one of these. Case counts.
    """
    if task_name in plan.tasks:
        return task_name
    matching = [glob for glob in plan.tasks if fnmatchcase(task_name, glob)]
    # max() keeps the first of equals, which is the one written first.
    return max(matching, key=exactness, default=None)


def queues_with_priorities(plan: Plan) -> frozenset[str]:
    """Return the queues that get tasks with a priority."""
    with_priority = (policy for policy in plan.tasks.values() if policy.priority is not None)
    return frozenset(policy.queue or plan.default_queue for policy in with_priority)


def queue_type(plan: Plan, queue: str) -> str:
    """Return what RabbitMQ is to make of a queue: "classic" or "quorum"."""
    declared = plan.queues.get(queue, Queue())
    said = declared.type or plan.celery.get("task_default_queue_type")
    is_exact = declared.max_length is not None or queue in queues_with_priorities(plan)
    return str(said or ("classic" if is_exact else "quorum"))


def is_guarded(plan: Plan) -> bool:
    """Return whether a plan seals or signs anything; where it names keys, code may seal tasks of its own."""
    security = plan.security
    sealed = security.encrypt or any(policy.encrypt for policy in plan.tasks.values())
    return bool(sealed or security.keys or security.senders)


def exactness(glob: str) -> tuple[int, int]:
    """Rank a glob: characters before its first wildcard, then characters that are no wildcard."""
    wild = _WILDCARD.search(glob)
    return (wild.start() if wild else len(glob), len(_WILDCARD.sub("", glob)))


def is_glob(name: str) -> bool:
    """Return whether a key under [tasks] is a glob rather than the full name of one task."""
    return _WILDCARD.search(name) is not None
