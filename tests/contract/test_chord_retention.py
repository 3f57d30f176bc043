"""A chord is kept while it can still complete, and expires when it cannot."""

from contextlib import closing

import pytest
from celery import chain, chord

from applications.inline_shop import Shop
from celeriac.backends.sql import SqlBackend
from celeriac.control.deadletters.service import DeadLetterService
from celeriac.deadletters import chord_retention
from celeriac.records import DeadLetterStore, LetterFilter
from celeriac.runtime import System


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def shop(request, tmp_path):
    results = f"sqlite:///{tmp_path}/results.db"
    if request.param == "redis":
        server = request.getfixturevalue("redis_server")
        server.flush()
        results = server.url
    elif request.param == "postgres":
        results = request.getfixturevalue("postgres_url")
    shop = Shop(tmp_path, results=results)
    yield shop
    shop.app.close()


@pytest.fixture
def letters(shop):
    with closing(DeadLetterService(System.loaded(shop.plan, shop.app))) as letters:
        yield letters


def days_left(shop):
    """Return the longest remaining lifetime of any chord."""
    backend = shop.app.backend
    if isinstance(backend, SqlBackend):
        sql = backend.database.dialect
        with backend.database.autocommit_executor() as execute:
            rows = execute(f"SELECT expires_at - {sql.now} FROM {sql.prefix}chords", {}).fetchall()
        seconds = [left if isinstance(left, float) else left.total_seconds() for (left,) in rows]
    else:
        seconds = [backend.client.ttl(key) for key in backend.client.keys("*taskset*")]
    assert min(seconds) > 0
    return round(max(seconds) / 86_400)


def run_chord(shop, last):
    result = chord([shop.a.si(), last], shop.b.si(), app=shop.app).delay()
    shop.work()
    return result


def test_failed_chords_expire_like_results_once_their_dead_letters_are_discarded(shop, letters):
    def failing():
        return shop.a.si(fails=True)

    run_chord(shop, failing())
    run_chord(shop, chain(failing(), shop.a.si()))
    run_chord(shop, chord([failing(), shop.a.si()], shop.a.si()))
    letters.record_queued_letters()
    *others, last = letters.matching(LetterFilter())
    letters.discard(others)
    assert days_left(shop) == 400
    letters.discard([last])
    assert days_left(shop) == 1


def test_chord_with_a_revoked_part_expires_like_a_result(shop):
    assert run_chord(shop, shop.a.si().set(expires=-1)).state == "FAILURE"
    assert days_left(shop) == 1


def test_chord_whose_part_never_arrives_expires(shop):
    run_chord(shop, shop.a.si())
    assert days_left(shop) == 1
    chord([shop.a.si(), shop.a.si()], shop.b.si(), app=shop.app).delay()
    assert days_left(shop) >= 90


def test_unresolved_dead_letter_renews_its_chord(shop, letters, monkeypatch):
    result = run_chord(shop, chain(shop.a.si(fails=True), shop.a.si()))
    letters.record_queued_letters()
    shop.app.backend.chords.expire_if_failed(result.parent.id, 200 * 86_400)
    assert days_left(shop) == 200
    monkeypatch.setattr(chord_retention, "_RENEW_AFTER_S", 0)
    with closing(DeadLetterStore(shop.plan.state, shop.plan.folder)) as records:
        chore = chord_retention.chord_renewal_chore(shop.app, records)
        assert [chore.run(), chore.run()] == [True, False]
    assert days_left(shop) == 400
