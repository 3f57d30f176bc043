"""The release check continues after a failure, and keeps each stage's result."""

import re
import signal

import pytest
from scripts import release_check


@pytest.fixture
def check(tmp_path):
    """Run a check whose second stage fails until the file `fixed` exists. Return its exit code and the stages run."""
    ran = tmp_path / "ran"
    stages = {name: f"echo {name} >>'{ran}'" for name in ("first", "second", "third")}
    stages["second"] += f"; test -e '{tmp_path}/fixed'"

    def run(*arguments):
        ran.write_text("")
        exit_code = release_check.main(arguments, stages, tmp_path / "results")
        return exit_code, ran.read_text().split()

    return run


def test_failed_stage_does_not_stop_the_others_and_can_be_repeated(check, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(release_check, "describe_commit", lambda: "before")
    assert check() == (1, ["first", "second", "third"])
    assert "| second | FAILED |" in capsys.readouterr().out

    (tmp_path / "fixed").touch()
    monkeypatch.setattr(release_check, "describe_commit", lambda: "after")
    assert check("second") == (0, ["second"])
    rows = capsys.readouterr().out.splitlines()[-3:]
    assert [row.split()[-2] for row in rows] == ["before", "after", "before"]


def test_resuming_runs_what_the_interrupted_check_did_not_finish(check, tmp_path, monkeypatch):
    (tmp_path / "fixed").touch()
    check()
    run_stage = release_check.run_stage

    def interrupt_second(command, log):
        if log.stem == "second":
            raise KeyboardInterrupt
        return run_stage(command, log)

    with monkeypatch.context() as patch:
        patch.setattr(release_check, "run_stage", interrupt_second)
        with pytest.raises(KeyboardInterrupt):
            check()

    assert check("--resume") == (0, ["second", "third"])


def test_check_does_not_pass_while_a_stage_has_not_run(check, capsys):
    assert check("first") == (1, ["first"])
    assert "| third | not run |" in capsys.readouterr().out


def test_unknown_stage_is_refused(check, capsys):
    with pytest.raises(SystemExit):
        check("fourth")
    assert "use one of first, second, third" in capsys.readouterr().err


def test_background_stage_runs_beside_the_next_and_can_fail_the_check(tmp_path, capsys):
    stages = {
        "plateau": f"until test -e '{tmp_path}/searched'; do sleep 0.05; done; false",
        "search": f"touch '{tmp_path}/searched'",
    }
    assert release_check.main([], stages, tmp_path) == 1
    assert "| plateau | FAILED |" in capsys.readouterr().out


def test_background_stage_that_has_passed_survives_an_interruption(tmp_path, monkeypatch):
    run_stage = release_check.run_stage

    def interrupt_search(command, log):
        if log.stem == "search":
            raise KeyboardInterrupt
        return run_stage(command, log)

    monkeypatch.setattr(release_check, "run_stage", interrupt_search)
    with pytest.raises(KeyboardInterrupt):
        release_check.main([], {"plateau": "true", "search": "true"}, tmp_path)
    assert release_check.read_result(tmp_path, "plateau").has_passed


def test_stage_does_not_start_beside_the_processes_of_its_earlier_run(tmp_path):
    log, stop = tmp_path / "log", tmp_path / "stop"
    release_check.run_stage(f"until test -e '{stop}'; do sleep 0.05; done &", log)
    try:
        with pytest.raises(SystemExit, match="still writing"):
            release_check.run_stage("true", log)
    finally:
        stop.touch()


def test_stage_receives_a_signal_that_the_check_ignores(tmp_path):
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        release_check.restore_signals_for_stages()
        result = release_check.run_stage("trap 'exit 0' HUP; kill -HUP $$; false", tmp_path / "log")
    finally:
        signal.signal(signal.SIGHUP, before)
    assert result.has_passed


def test_stages_name_paths_that_exist():
    paths = re.findall(r"tests/[\w/.]+", " ".join(release_check.STAGES.values()))
    assert paths
    assert [path for path in paths if not (release_check.ROOT / path).exists()] == []
