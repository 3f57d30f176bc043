"""The PostgreSQL broker reports a missing psycopg."""

import runpy
import sys

import pytest

from celeriac.errors import BrokerError
from celeriac.transports.postgres import errors


def test_missing_psycopg_is_reported_with_a_location_and_a_fix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "psycopg", None)
    with pytest.raises(BrokerError) as raised:
        runpy.run_path(errors.__file__)
    assert (raised.value.code, raised.value.at) == ("BROKER-656", "[celeriac].broker")
    assert "[postgres]" in str(raised.value.fix)
