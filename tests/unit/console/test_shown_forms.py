"""A form that acts on many tasks leaves alone what has changed since its page was shown."""

import time

import pytest
from celery import Celery

from applications.console import app_of, keep, letter, press

JSON = {"accept": "application/json"}


def finish_operations(client):
    operations = client.app.state.site.context.operations
    return [operations.wait(each.id, 60) for each in operations.list_recent()]


def test_purge_keeps_a_task_that_was_sent_after_its_page_was_shown(console):
    client = console()
    app = app_of(client.plan)
    app.send_task("shop.import_row", [{}], queue="low", task_id="shown")
    page = client.get("/queues").text
    time.sleep(0.01)  # A message has its time in milliseconds.
    app.send_task("shop.import_row", [{}], queue="low", task_id="later")
    press(client, page, "Purge")
    finish_operations(client)
    assert [it["id"] for it in client.get("/tasks?state=ready", headers=JSON).json()["runs"]] == ["later"]


def test_purge_removes_the_tasks_of_stock_celery_which_have_no_send_time(console, redis_server):
    redis_server.flush()
    client = console(broker=redis_server.url)
    with Celery(broker=redis_server.url, set_as_current=False) as stock:
        stock.send_task("shop.import_row", [{}], queue="low", task_id="stock")
    page = client.get("/queues").text
    assert "1 waiting task and any that stock Celery sends before you confirm will never run" in page
    time.sleep(0.01)  # A message has its time in milliseconds.
    app_of(client.plan).send_task("shop.import_row", [{}], queue="low", task_id="later")
    press(client, page, "Purge")
    finish_operations(client)
    assert [it["id"] for it in client.get("/tasks?state=ready", headers=JSON).json()["runs"]] == ["later"]


@pytest.mark.parametrize("is_edited", [True, False])
@pytest.mark.parametrize("place", ["group", "list"])
def test_bulk_action_is_refused_after_an_edit(console, place, is_edited):
    client = console()
    keep(client.plan, letter(1), letter(2))
    [fault] = client.get("/failures", headers=JSON).json()["faults"]["faults"]
    page = client.get(f"/failures/{fault['id']}" if place == "group" else "/tasks?state=dead").text
    if is_edited:
        keep(client.plan, letter(3, edited_at=time.time()))
    response = press(client, page, "Discard" if place == "group" else "Discard all")
    said = response.text + str(finish_operations(client))
    assert ("was edited after this form was opened" in said) == is_edited
    assert client.app.state.site.context.letters.find("letter-0001").state == (
        "waiting" if is_edited else "discarded"
    )


@pytest.mark.parametrize("place", ["group", "list"])
def test_api_action_is_refused_after_an_edit_that_follows_its_cut_off(console, place):
    client = console()
    edited_at = time.time() - 60
    keep(client.plan, letter(1, died_at=edited_at - 60, edited_at=edited_at))
    [fault] = client.get("/failures", headers=JSON).json()["faults"]["faults"]
    path = f"/failures/{fault['id']}/discard" if place == "group" else "/tasks/discard"
    selection = {} if place == "group" else {"state": "dead"}
    for as_of, state in ((edited_at - 1, "waiting"), (edited_at + 1, "discarded")):
        client.post(path, json={"as_of": as_of, **selection}, headers=JSON)
        finish_operations(client)
        assert client.app.state.site.context.letters.find("letter-0001").state == state
