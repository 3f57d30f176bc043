"""The fast path for JSON writes what kombu writes, and fails as kombu fails."""

from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum
from unittest.mock import patch
from uuid import uuid4

import pytest
from kombu.exceptions import EncodeError
from kombu.serialization import dumps, registry
from kombu.utils import json as kombu_json

from celeriac.fast_paths import json as fast_json
from celeriac.fast_paths.json import encode_json
from celeriac.fast_paths.source_digests import functions_with_changed_source, is_fast_path_enabled

pytestmark = pytest.mark.skipif(not is_fast_path_enabled("json", fast_json.COPIED), reason="it is turned off")

CYCLE: list[object] = []
CYCLE.append(CYCLE)


class Size(IntEnum):
    SMALL = 1


class Reduced:
    def __json__(self):
        return {"is": "reduced"}


def test_the_copy_was_compared_with_the_installed_kombu():
    assert functions_with_changed_source(fast_json.COPIED) == {}


@pytest.mark.parametrize(
    "value",
    [
        'é\n"\ud800😀',
        None,
        [1, 10**30, -0.0, 1e-7, float("nan"), float("inf"), True, (), {}],
        {1: 2, None: 3, 1.5: 4, "b": frozendict(a=[Size.SMALL])},
        [datetime.now(UTC), Decimal("1.10"), uuid4(), b"text", b"\xff", Reduced()],
    ],
    ids=["text", "null", "numbers", "keys", "custom types"],
)
def test_the_text_is_kombus(value):
    assert encode_json(value, "json") == dumps(value, "json")[2]


@pytest.mark.parametrize("value", [CYCLE, {1, 2}, {(1, 2): 3}], ids=["cycle", "set", "key"])
def test_the_error_is_kombus(value):
    with pytest.raises(EncodeError) as stock:
        dumps(value, "json")
    with pytest.raises(EncodeError) as fast:
        encode_json(value, "json")
    assert str(fast.value) == str(stock.value)
    assert type(fast.value.__context__) is type(stock.value.__context__)


def test_an_applications_changes_to_kombu_apply():
    with patch.object(kombu_json.JSONEncoder, "default", lambda _, value: sorted(value)):
        assert encode_json({2, 1}, "json") == "[1, 2]"
    with patch.dict(registry._encoders, json=registry._encoders["json"]._replace(encoder=repr)):
        assert encode_json([1], "json") is None
    assert encode_json([1], "pickle") is None
