"""Clients of the console."""

import pytest
from starlette.testclient import TestClient

from applications.console import app_of, made_in, relax_timeouts, standalone_console


@pytest.fixture
def client_of(monkeypatch):
    """`client_of(plan, who, **client_options)` returns a client that is closed after the test."""
    relax_timeouts(monkeypatch)
    opened = []

    def make(plan, who=None, **options):
        made = TestClient(
            standalone_console(plan, lambda: app_of(plan), who), follow_redirects=False, **options
        )
        made.plan = plan
        opened.append(made)
        return made

    yield make
    for each in opened:
        each.app.state.site.close()
        each.close()


@pytest.fixture
def console(tmp_path, client_of):
    """`console(**plan_fields)` returns a local client of a new project's console."""

    def make(**fields):
        return client_of(made_in(tmp_path, **fields), base_url="http://127.0.0.1", client=("127.0.0.1", 1))

    return make
