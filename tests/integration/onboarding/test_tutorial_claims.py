"""The tutorial stops with an error when a claim is false or a worker cannot start."""

import io

import pytest
from rich.console import Console

from celeriac import create_app
from celeriac.errors import TutorialError
from celeriac.onboarding.tutorial import TaskCall, TutorialScreen, run_steps, select_steps
from celeriac.onboarding.tutorial.roles import TutorialTasks
from celeriac.onboarding.tutorial.session import TutorialSession


@pytest.fixture
def stage_on(project):
    """Make a session in a project; what it shows is in `session.paper`."""
    made = []

    def make(**options) -> TutorialSession:
        place = project(**options)
        app = create_app(place.folder / "celeriac.toml")
        paper = io.StringIO()
        part = TaskCall("shop.add", (1, 2))
        session = TutorialSession(
            app,
            TutorialTasks(light=part, heavy=part),
            TutorialScreen(Console(file=paper, width=80)),
            environ=place.environ,
            logs=place.folder,
        )
        session.paper = paper
        made.append(session)
        return session

    yield make
    for session in made:
        with session:
            pass


def test_false_claim_stops_the_tutorial_with_the_actual_value(stage_on):
    session = stage_on()
    session.print_check_and_raise_if_failed("one is one", held=True)
    with pytest.raises(TutorialError) as caught:
        session.print_check_and_raise_if_failed("two are one", held=1 == 2, found="they are 2")
    assert caught.value.code == "TUTOR-010"
    assert "two are one; they are 2" in caught.value.message
    assert "✓ one is one" in session.paper.getvalue()
    assert "✗ two are one" in session.paper.getvalue()


def test_timeout_reports_the_queue_counts(stage_on, monkeypatch):
    monkeypatch.setattr("celeriac.onboarding.tutorial.session.STEP_TIMEOUT_S", 0.3)
    session = stage_on()
    session.send_task(session.roles.light)
    with pytest.raises(TutorialError) as caught:
        session.wait_until("the task to end", lambda: session.have_all_succeeded(*session.sent))
    assert caught.value.code == "TUTOR-011"
    assert "default has 1 waiting and 0 with workers" in caught.value.message


def test_a_task_that_fails_is_not_waited_for(stage_on):
    session = stage_on()
    sent = session.send_task(session.roles.light)
    session.app.backend.store_result(sent, ValueError("no"), "FAILURE")
    with pytest.raises(TutorialError) as caught:
        session.wait_until("the task to end", lambda: session.have_all_succeeded(sent))
    assert caught.value.code == "TUTOR-013"
    assert f"{sent} failed: ValueError: no" in caught.value.message


def test_worker_startup_failure_shows_its_output(stage_on):
    session = stage_on(tasks="import no_such_module\n")
    with pytest.raises(TutorialError) as caught:
        session.ensure_worker("web")
    assert caught.value.code == "TUTOR-012"
    assert "no_such_module" in caught.value.message


def test_slow_worker_is_not_blamed_for_an_error(stage_on, monkeypatch):
    session = stage_on()
    monkeypatch.setattr("celeriac.onboarding.tutorial.processes._READY_TIMEOUT_S", 0.0)
    with pytest.raises(TutorialError, match="is still starting") as caught:
        session.ensure_worker("web")
    assert "error" not in caught.value.fix


@pytest.mark.full
def test_retry_step_fails_if_the_task_is_not_retried(stage_on):
    """The step compares the service's call count with the records, so a false claim cannot pass."""
    session = stage_on(
        plan='[celeriac]\nname = "shop"\nimports = ["shop_tasks"]\n[queues.default]\n[records]\n'
        '[pools.web]\nqueues = ["default"]\nexecutor = "solo"\n'
    )
    asked = iter(range(100))
    session.roles = TutorialTasks(
        light=session.roles.light,
        heavy=session.roles.heavy,
        flaky=session.roles.light,
        asked=lambda: next(asked),
    )
    with session, pytest.raises(TutorialError) as caught:
        run_steps(session, select_steps(["retry"]))
    assert caught.value.code == "TUTOR-010"
    assert "it ran 1 times" in caught.value.message


def test_task_without_a_pool_is_refused(stage_on):
    with pytest.raises(TutorialError) as caught:
        stage_on(plan='[celeriac]\nname = "shop"\nimports = ["shop_tasks"]\n[queues.default]\n')
    assert caught.value.code == "TUTOR-022"
