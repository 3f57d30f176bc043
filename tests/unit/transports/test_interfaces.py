"""Every registered broker implements the interfaces that its capabilities promise."""

import inspect

import pytest
from kombu.utils.imports import symbol_by_name

from celeriac.plan.brokers import REGISTRY
from celeriac.transports.channel import LeasingChannel
from celeriac.transports.driver import Driver, EditableChannel
from celeriac.transports.registry import load_driver

SERVED = [scheme for scheme in REGISTRY if scheme.transport or scheme.capabilities.is_ours]


@pytest.mark.parametrize("scheme", SERVED, ids=lambda scheme: scheme.name)
def test_channel_implements_what_the_capabilities_promise(scheme):
    transport = symbol_by_name(scheme.transport or f"celeriac.transports.{scheme.name}.transport:Transport")
    channel = getattr(transport, "Channel", None) or transport.Connection.Channel
    # kombu's classes do not use ABCMeta, so Python does not check abstract methods itself.
    missing = inspect.getmembers(channel, lambda member: getattr(member, "__isabstractmethod__", False))

    assert missing == []
    assert issubclass(channel, LeasingChannel) is scheme.capabilities.inherits
    assert issubclass(channel, EditableChannel) is scheme.capabilities.withdraws
    assert isinstance(load_driver(scheme.capabilities), Driver)
