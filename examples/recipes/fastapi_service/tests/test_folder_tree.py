import pytest
from service import stand_ins
from service.folder_tree import index_drive, index_file


@pytest.fixture(autouse=True)
def drive():
    stand_ins.put("folder /", {"folders": ["/2026", "/empty"], "files": ["/todo"]})
    stand_ins.put("folder /2026", {"folders": [], "files": ["/2026/may", "/2026/june"]})


def reports():
    return [request.data for request in stand_ins.received("search.test") if request.path == "/reports"]


@pytest.mark.celeriac("manual")
def test_the_total_grows_as_folders_are_listed(celeriac_bench, operator):
    job = index_drive.delay("/")
    totals = []
    while celeriac_bench.run(limit=1):
        totals.append(operator.progress(job.id).total)
    assert sorted(set(totals)) == [1, 4, 6]
    assert totals == sorted(totals)
    assert reports() == [{"root": "/", "files": 3}]


def test_replaying_the_files_completes_the_report(celeriac_letters):
    stand_ins.fail("search.test", after=1)
    index_drive.delay("/")
    assert reports() == []

    stand_ins.restore("search.test")
    celeriac_letters.replay(index_file)
    assert reports() == [{"root": "/", "files": 3}]
