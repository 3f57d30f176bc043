"""Interprets the arguments of `Producer.publish` as kombu does, so that the broker gets the same message."""

from collections.abc import Mapping
from typing import Any

from kombu.entity import Exchange, maybe_delivery_mode

#: They are shared, because a large batch would otherwise hold a copy for each message.
_DEFAULT_CHANNEL_ARGUMENTS: dict[str, object] = {"mandatory": False, "immediate": False}


def resolve_exchange(
    exchange: Any, delivery_mode: int | str | None, default_exchange: Any
) -> tuple[str, int | str | None]:
    """Return the exchange's name, and the delivery mode that the call or else the exchange specifies."""
    exchange = exchange or default_exchange
    if isinstance(exchange, Exchange):
        return exchange.name, delivery_mode or exchange.delivery_mode
    return exchange, delivery_mode or default_exchange.delivery_mode


def complete_properties(
    properties: dict[str, Any], delivery_mode: int | str | None, expiration_s: float | None
) -> None:
    """Give a message's properties their AMQP form: a numeric mode, milliseconds as text, and a queue's name."""
    if type(delivery_mode) is not int or not delivery_mode:
        delivery_mode = maybe_delivery_mode(delivery_mode)
    properties["delivery_mode"] = delivery_mode
    if expiration_s is not None:
        properties["expiration"] = str(int(expiration_s * 1000))
    reply_to = properties.get("reply_to")
    if reply_to is not None and not isinstance(reply_to, str):
        properties["reply_to"] = reply_to.name


def channel_arguments(
    mandatory: bool, immediate: bool, timeout_s: float | None, confirm_timeout_s: float | None
) -> Mapping[str, object]:
    """Return the options of the channel's `basic_publish`. The caller must not change them."""
    arguments = _DEFAULT_CHANNEL_ARGUMENTS
    if mandatory or immediate:
        arguments = {"mandatory": mandatory, "immediate": immediate}
    if timeout_s is not None or confirm_timeout_s is not None:
        arguments = {**arguments, "timeout": timeout_s, "confirm_timeout": confirm_timeout_s}
    return arguments
