"""A form that a button opens comes back with the user's input if the action is rejected."""

import html
import re

import pytest

from applications.console import app_of
from celeriac.plan import Policy


def submit(client, page, label, **typed):
    form = page[page.index(f">{label}…</summary>") :].partition("</form>")[0]
    fields = {name: html.unescape(value) for name, value in re.findall(r'name="(\w+)" value="([^"]*)"', form)}
    return client.post(re.findall(r'action="([^"]*)"', form)[0], data=fields | typed)


def open_form(response):
    (form,) = re.findall(r'<details class="confirm"[^>]* open>.*?</form>', response.text, re.DOTALL)
    return html.unescape(form)


def test_invalid_rate_is_reported_in_its_form(console):
    client = console(tasks={"shop.*": Policy(rate="9/s", concurrency=2)})
    rejected = submit(client, client.get("/limits").text, "Change", rate="fast", concurrency="3")
    assert rejected.status_code == 400
    assert "<h1>Limits</h1>" in rejected.text
    form = open_form(rejected)
    assert 'name="rate" value="fast"' in form
    assert 'name="concurrency" value="3"' in form
    assert 'role="alert"' in form
    assert submit(client, rejected.text, "Change", rate="1/s").headers["location"] == "/limits"


def test_form_comes_back_on_the_page_of_an_id_with_special_characters(console):
    client = console()
    app_of(client.plan).send_task("shop.other", task_id="a/b?c=d", countdown=3600)
    page = client.get("/tasks/a%2Fb%3Fc%3Dd").text
    assert "is not a duration or a time" in open_form(submit(client, page, "Reschedule", eta="soon"))


@pytest.mark.parametrize("origin", [{"_page": "//elsewhere.example"}, {"_page": "/audit"}, {"_form": "gone"}])
def test_error_gets_its_own_page_if_the_form_is_gone(console, origin):
    client = console(tasks={"shop.*": Policy(rate="9/s")})
    rejected = submit(client, client.get("/limits").text, "Change", rate="fast", **origin)
    assert rejected.status_code == 400
    assert re.search("<h1>.*fast", rejected.text)
