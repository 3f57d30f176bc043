"""`make bench` waits for an idle machine."""

import click
import pytest
from benchmarks.__main__ import load_when_quiet


def test_waits_for_the_load_to_fall(capsys):
    loads = iter([90.0, 40.0, 0.0])
    assert load_when_quiet(loaded=False, load_now=lambda: next(loads), pause=lambda _: None) == 0.0
    assert "waiting" in capsys.readouterr().err


def test_fails_if_the_machine_stays_busy():
    with pytest.raises(click.ClickException, match="machine is busy"):
        load_when_quiet(loaded=False, load_now=lambda: 90.0, pause=lambda _: None)


def test_loaded_option_skips_the_wait():
    assert load_when_quiet(loaded=True, load_now=lambda: 90.0, pause=pytest.fail) == 90.0
