"""The form that edits a dead letter asks what happens to the task's stored steps."""

import pytest

import celeriac
from applications.console import app_of
from celeriac.tasks.policy import apply_policies_to_all_tasks
from support.inline_worker import InlineWorker


@pytest.mark.parametrize(
    ("choice", "mailed"), [({}, []), ({"from_start": True}, ["right"]), ({"anyway": True}, ["wrong"])]
)
def test_an_edit_is_replayed_only_with_a_choice(console, choice, mailed):
    client, sent = console(), []
    app = app_of(client.plan)

    @app.task(name="shop.invoice", shared=False)
    def invoice(customer):
        built = celeriac.step("build", str, customer)
        if customer == "wrong":
            raise ValueError(customer)
        sent.append(built)

    apply_policies_to_all_tasks(app)
    worker = InlineWorker(app)
    task_id = invoice.delay("wrong").id
    worker.run_queued_tasks()
    celeriac.Operator(app).dead_letters()
    form = client.get(f"/tasks/{task_id}/edit").text
    assert 'name="from_start" value="true">Save and start over' in form
    assert 'name="anyway" value="true">Save and keep its finished steps' in form

    client.post(f"/tasks/{task_id}/replay", json={"args": ["right"], **choice})
    worker.run_queued_tasks()
    worker.close()
    assert sent == mailed
