import pytest
from service import stand_ins
from service.external_job import transcode


def changes():
    return [request.method for request in stand_ins.received("transcoder.test") if request.method != "GET"]


@pytest.mark.celeriac("manual")
def test_cancelling_deletes_the_job(celeriac_bench, operator):
    result = transcode.delay("intro")
    celeriac_bench.advance("2m")
    assert changes() == ["PUT"]

    operator.cancel(result.id)
    celeriac_bench.run()
    assert changes() == ["PUT", "DELETE"]
    assert result.state == "REVOKED"


@pytest.mark.celeriac("manual")
def test_the_job_is_submitted_once_despite_an_outage(celeriac_bench, operator):
    result = transcode.delay("intro")
    celeriac_bench.run()
    assert operator.find(result.id).task.state == "blocked"

    stand_ins.fail("transcoder.test")
    celeriac_bench.advance("1m")
    stand_ins.restore("transcoder.test")
    stand_ins.put("state of intro", "done")
    celeriac_bench.drain()
    assert result.get() == "intro.webm"
    assert changes() == ["PUT", "DELETE"]


def test_a_timeout_deletes_the_job(celeriac_letters, monkeypatch):
    monkeypatch.setattr("service.external_job.POLL_EVERY", "20m")
    transcode.delay("intro")
    celeriac_letters.one(transcode, message="the job was deleted in the state running")
    assert changes() == ["PUT", "DELETE"]


def test_a_replay_deletes_the_job_after_a_long_outage(celeriac_letters):
    stand_ins.fail("transcoder.test", after=1)
    result = transcode.delay("intro")
    assert changes() == ["PUT"]

    stand_ins.restore("transcoder.test")
    stand_ins.put("state of intro", "done")
    celeriac_letters.replay(transcode)
    assert result.get() == "intro.webm"
    assert changes() == ["PUT", "DELETE"]


@pytest.mark.celeriac("manual")
def test_cancelling_during_an_outage_deletes_the_job_afterwards(celeriac_bench, operator):
    result = transcode.delay("intro")
    celeriac_bench.run()
    stand_ins.fail("transcoder.test")
    operator.cancel(result.id)
    celeriac_bench.advance("1m")

    stand_ins.restore("transcoder.test")
    celeriac_bench.drain()
    assert changes() == ["PUT", "DELETE"]
