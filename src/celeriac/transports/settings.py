"""The settings from which broker connections are built."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

lazy from celery import Celery

from celeriac.errors import BrokerError
from celeriac.plan import Plan
from celeriac.plan.brokers import BrokerCapabilities, capabilities_of
from celeriac.plan.check import check_tls_settings_of_app
from celeriac.plan.effective import effective_celery_settings
from celeriac.plan.report import raise_errors
from celeriac.transports.connection import Connection
from celeriac.transports.location import to_kombu_url_and_transport

#: The arguments of kombu's Connection, and the settings from which Celery fills them.
_ARGUMENTS = {
    "userid": "broker_user",
    "password": "broker_password",
    "virtual_host": "broker_vhost",
    "port": "broker_port",
    "ssl": "broker_use_ssl",
    "login_method": "broker_login_method",
    "failover_strategy": "broker_failover_strategy",
    "transport": "broker_transport",
}
#: The Celery settings that affect how a connection is opened.
CONNECTION_SETTINGS = (*_ARGUMENTS.values(), "broker_transport_options")


def management_url_of(plan: Plan) -> str | None:
    """Return the URL of the broker's HTTP management API, if the plan specifies one."""
    return plan.broker_api or (plan.flower.broker_api if plan.flower else "") or None


@dataclass(frozen=True, repr=False)
class BrokerSettings:
    """Everything that is needed to connect to a broker.

    Attributes:
        url: The broker URL, or several failover URLs separated by semicolons.
        folder: The directory against which a relative file path is resolved.
        celery: The Celery settings, such as `broker_transport_options` and `broker_use_ssl`.
        queues: The application's queues. Most brokers cannot list all of them.
        management_url: The broker's HTTP management API, if the plan specifies one.
    """

    url: str
    folder: Path = Path()
    celery: Mapping[str, Any] = field(default_factory=dict)
    queues: tuple[str, ...] = ()
    management_url: str | None = None

    @classmethod
    def from_plan(cls, plan: Plan) -> BrokerSettings:
        """Return the settings for the plan's broker, including connection options set in application code."""
        # A file has no connection options, so the app does not have to be imported.
        celery = effective_celery_settings(plan) if capabilities_of(plan.broker).has_server else plan.celery
        return cls._from_plan_and_url(plan, plan.broker, celery)

    @classmethod
    def from_app(cls, app: Celery, plan: Plan) -> BrokerSettings:
        """Return the settings for the broker that an app consumes from, even if its plan specifies another."""
        conf: Any = app.conf
        settings = cls._from_plan_and_url(plan, conf.broker_read_url, conf)
        return replace(settings, queues=tuple(dict.fromkeys([*app.amqp.queues, *settings.queues])))

    @classmethod
    def _from_plan_and_url(cls, plan: Plan, url: str, celery: Mapping[str, Any]) -> BrokerSettings:
        raise_errors(check_tls_settings_of_app(plan, celery))
        queues = dict.fromkeys([*plan.queues, plan.letters.queue])
        return cls(url, plan.folder, celery, tuple(queues), management_url_of(plan))

    @property
    def capabilities(self) -> BrokerCapabilities:
        """The features that this kind of broker supports."""
        return capabilities_of(self.url)

    @property
    def url_with_absolute_path(self) -> str:
        """The URL, with a relative file path resolved against `folder`."""
        scheme, separator, rest = self.url.partition(":///")
        if not separator or self.capabilities.has_server:
            return self.url
        path, mark, query = rest.partition("?")
        return f"{scheme}:///{self.folder.absolute() / path}{mark}{query}"

    def create_connection(self, timeout_s: float) -> Connection:
        """Return an unopened connection on which each network operation times out after `timeout_s`.

        Raises:
            BrokerError: If the URL is malformed.
        """
        arguments = {name: value for name, key in _ARGUMENTS.items() if (value := self.celery.get(key))}
        if location := to_kombu_url_and_transport(self.url):
            # Celeriac's transport can inspect the queues of an app that uses kombu's.
            arguments["transport"] = location.transport
        options = {
            **(self.celery.get("broker_transport_options") or {}),
            **dict.fromkeys(self.capabilities.timeouts, timeout_s),
        }
        try:
            return Connection(
                self.url_with_absolute_path, connect_timeout=timeout_s, transport_options=options, **arguments
            )
        except ValueError, TypeError, KeyError:
            # The parser's own message can contain part of the password.
            raise BrokerError(
                "BROKER-640",
                "the broker URL has an invalid scheme, host, port or query parameter.",
                at="[celeriac].broker or CELERY_BROKER_URL",
                fix="write scheme://user:password@host:port/path, and percent-encode the password",
            ) from None
