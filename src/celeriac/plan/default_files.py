"""The local files that a process uses although nobody has chosen them, and where they are good enough."""

import os

from celeriac.plan.app_urls import NO_PLAN_FOUND
from celeriac.plan.brokers import is_host_local_store, scheme_of
from celeriac.plan.model import DEFAULT_BROKER, Plan
from celeriac.plan.needs import has_only_loopback_hosts
from celeriac.plan.rules.platforms import (
    KUBERNETES_VARIABLE,
    find_platform_that_erases,
    is_container,
    is_inside_container,
)
from celeriac.plan.stores import Store, StoreName, stores_of
from celeriac.plan.topology import LOCAL_BROKER_USED, SERVER_BROKER_USED
from celeriac.system.private_files import make_private_file, make_private_folder

_DEVELOPMENT_ENVIRONMENTS = (None, "dev", "development", "local")
#: kombu and redis-py connect to this host if a URL names none.
_LOCAL_URLS = ("amqp://", "pyamqp://", "redis://")


def store_named(plan: Plan, name: StoreName) -> Store:
    """Return one of the stores that every plan has, or an optional one that this plan has."""
    return next(store for store in stores_of(plan) if store.name == name)


def list_variables(plan: Plan, name: StoreName) -> list[str]:
    """Return the environment variables that the plan's URL of a store refers to."""
    key = store_named(plan, name).key
    return [variable.name for variable in plan.variables if key in variable.at]


def is_default_file(plan: Plan, name: StoreName) -> bool:
    """Return whether a store is an SQLite file that this process would also have if it lacked a variable."""
    store = store_named(plan, name)
    if not store.url.startswith("sqlite") or os.environ.get(store.variable):
        return False
    if name == "broker" and (plan.brokers or plan.because not in (None, NO_PLAN_FOUND)):
        return False
    if variables := list_variables(plan, name):
        return not all(map(os.environ.get, variables))
    if name == "broker":
        lacks_environment = bool(plan.environments) and plan.environment is None
        return store.url == DEFAULT_BROKER or lacks_environment
    return name in plan.beside_broker


def has_broker_on_this_host(plan: Plan) -> bool:
    """Return whether the broker is a file or a server of this host. In a pod, such an address is usually a proxy."""
    if is_host_local_store(plan.broker):
        return True
    if KUBERNETES_VARIABLE in os.environ:
        return False
    is_socket = scheme_of(plan.broker).endswith("+socket")
    return is_socket or plan.broker in _LOCAL_URLS or has_only_loopback_hosts(plan.broker)


def is_development(plan: Plan) -> bool:
    """Return whether the plan runs as on a laptop: beside its broker, and without a deployment's environment."""
    return plan.environment in _DEVELOPMENT_ENVIRONMENTS and has_broker_on_this_host(plan)


def ends_before_broker(plan: Plan, name: StoreName) -> bool:
    """Return whether a store is a file that ends with this container, although the broker does not."""
    store = store_named(plan, name)
    if find_platform_that_erases(plan, store) is not None:
        return True
    return is_inside_container(plan, store) and not has_broker_on_this_host(plan)


def is_default_file_of_container(plan: Plan, name: StoreName) -> bool:
    """Return whether a store is a default file in a container whose broker is elsewhere.

    A volume does not count, because nothing tells whether it outlives the container.
    """
    if not is_default_file(plan, name):
        return False
    return ends_before_broker(plan, name) or (is_container() and not has_broker_on_this_host(plan))


def note_broker_of_workers(plan: Plan) -> None:
    """Record in `.celeriac/` whether the workers that are starting here use a file or a server.

    Raises:
        OSError: If the directory is not writable.
    """
    folder = plan.state_folder
    if not is_host_local_store(plan.broker):
        make_private_folder(folder)
        make_private_file(folder / SERVER_BROKER_USED)
    elif is_default_file(plan, "broker"):
        # `celeriac up` can start a pool's first worker as late as when its first task arrives.
        make_private_folder(folder)
        make_private_file(folder / LOCAL_BROKER_USED)
        (folder / SERVER_BROKER_USED).unlink(missing_ok=True)
