"""The former import path of `celeriac.message.wire`."""

from celeriac.message.wire import *  # noqa: F403
