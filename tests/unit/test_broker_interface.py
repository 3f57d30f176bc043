"""Code outside `transports` asks a broker for a capability, never for its identity."""

import re
from pathlib import Path

import pytest

import celeriac
from celeriac.plan import brokers

ROOT = Path(celeriac.__file__).parent
BROKER_NAMES = "|".join(
    name for name, value in vars(brokers).items() if isinstance(value, brokers.BrokerCapabilities)
)
QUESTION = re.compile(
    r"\b(?:has|get)attr\(\s*[^,()]*(?:channel|transport),"
    rf"|plan\.brokers import (?:\([^)]*|.*)\b(?:{BROKER_NAMES})\b"
    r"|\.driver_(?:type|name)\b"
)


@pytest.mark.parametrize(
    "source",
    [
        'hasattr(channel, "confirm_select")',
        'getattr(consumer.connection.transport, "reaches_server", True)',
        "from celeriac.plan.brokers import (\n    SQS,\n)",
        'connection.transport.driver_type == "redis"',
    ],
)
def test_each_way_of_asking_is_detected(source: str):
    assert QUESTION.search(source)


def test_no_module_asks_which_broker_it_has():
    found = {
        str(path.relative_to(ROOT)): questions
        for path in ROOT.rglob("*.py")
        if path.relative_to(ROOT).parts[0] not in ("transports", "internals", "fast_paths")
        and path != Path(brokers.__file__)
        and (questions := QUESTION.findall(path.read_text()))
    }
    assert not found, "add a capability to plan/brokers.py, or a member to a class in transports/driver.py"
