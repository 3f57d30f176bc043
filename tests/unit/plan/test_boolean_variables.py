"""Booleans that come from environment variables."""

import pytest

from celeriac.errors import PlanError
from celeriac.plan import read_plan


@pytest.fixture
def read_gossip(tmp_path):
    path = tmp_path / "celeriac.toml"
    path.write_text('[queues.default]\n[pools.web]\nqueues = ["default"]\ngossip = "${GOSSIP}"\n')
    return lambda text: read_plan(path, environ={"GOSSIP": text}).pools["web"].gossip


def test_common_spellings_are_accepted(read_gossip):
    assert list(map(read_gossip, ["True", "TRUE", "1", "False", "false", "0"])) == [True] * 3 + [False] * 3


def test_other_text_is_refused(read_gossip):
    with pytest.raises(PlanError, match="PLAN-011"):
        read_gossip("maybe")
