"""Every registered broker implements the interfaces that its capabilities promise."""

import inspect

import pytest
from kombu.utils.imports import symbol_by_name

from celeriac.plan import Plan
from celeriac.plan.brokers import REGISTRY
from celeriac.transports.channel import LeasingChannel
from celeriac.transports.driver import Driver, EditableChannel
from celeriac.transports.registry import load_driver, read_server

SERVED = [scheme for scheme in REGISTRY if scheme.transport or scheme.capabilities.is_ours]


@pytest.mark.parametrize("scheme", SERVED, ids=lambda scheme: scheme.name)
def test_channel_implements_what_the_capabilities_promise(scheme):
    transport = symbol_by_name(scheme.transport or f"celeriac.transports.{scheme.name}.transport:Transport")
    channel = getattr(transport, "Channel", None) or transport.Connection.Channel
    # kombu's classes do not use ABCMeta, so Python does not check abstract methods itself.
    missing = inspect.getmembers(channel, lambda member: getattr(member, "__isabstractmethod__", False))

    assert missing == []
    assert issubclass(channel, LeasingChannel) is scheme.capabilities.leases
    assert issubclass(channel, EditableChannel) is scheme.capabilities.withdraws
    assert isinstance(load_driver(scheme.capabilities), Driver)


def test_reading_of_another_kind_of_broker_has_its_default():
    assert read_server(Plan(broker="sqlite:///broker.db"), "cluster", []) == []


def test_cluster_reading_lists_the_nodes(redis_cluster):
    nodes = read_server(Plan(broker=redis_cluster.space()), "cluster", [])

    assert sum(node.has_slots for node in nodes) > 1
    assert not any(node.has_failed for node in nodes)
