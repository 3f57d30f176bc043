import pytest
from service import stand_ins
from service.model_api import chat, summarize

import celeriac


@pytest.mark.celeriac("manual")
def test_a_chat_passes_the_backlog(celeriac_bench):
    celeriac.send_many(summarize.s(f"document {number}") for number in range(70))
    celeriac_bench.run()
    assert len(stand_ins.received("model.test")) == 45

    answer = chat.delay("Hello")
    celeriac_bench.run()
    assert answer.get() == "About Hello"


@pytest.mark.celeriac("manual")
def test_long_prompts_stay_within_the_token_budget(celeriac_bench):
    # Each is estimated at 12,500 tokens, and uses 9,250.
    for _ in range(6):
        chat.delay("word" * 9000)
    celeriac_bench.advance("59s")
    assert len(stand_ins.received("model.test")) == 3
    celeriac_bench.drain()
    assert len(stand_ins.received("model.test")) == 6


@pytest.mark.celeriac("manual")
def test_a_429_pauses_every_task(celeriac_bench, celeriac_retried):
    stand_ins.fail("model.test", 429)
    summary = summarize.delay("A report")
    celeriac_bench.run()
    stand_ins.restore("model.test")
    answer = chat.delay("Hello")
    celeriac_bench.advance("9s")
    assert stand_ins.received("model.test") == []

    celeriac_bench.advance("10s")
    assert summary.get() == "About A report"
    assert answer.get() == "About Hello"
    celeriac_retried.none()


def test_a_summary_is_replayed_after_a_long_outage(celeriac_letters):
    stand_ins.fail("model.test")
    summary = summarize.delay("A report")
    stand_ins.restore("model.test")
    assert celeriac_letters.replay(summarize) == 1
    assert summary.get() == "About A report"


def test_the_route_returns_the_answer(client):
    assert client.post("/chat", params={"prompt": "Hello"}).json() == "About Hello"
