"""The published benchmark tables are generated from the files in benchmarks/results/."""

from __future__ import annotations

import json

import pytest
from benchmarks import publish, tables
from benchmarks.__main__ import measure_rounds
from benchmarks.defaults.systems import SYSTEMS
from benchmarks.processes import ROOT


def rates(**by_workload):
    return {workload: {"rate": rate} for workload, rate in by_workload.items()}


ROUNDS = {
    "Celeriac on Redis": [
        rates(delay=400, chord=30),
        rates(delay=600, chord=60),
        rates(delay=2000, chord=90),
    ],
    "Stock Celery": [rates(delay=100, chord=10), rates(delay=300, chord=20), rates(delay=400, chord=30)],
    "taskiq": [rates(delay=200), {}, rates(delay=800)],
    "huey": [{}, {}, {}],
}


@pytest.mark.parametrize("path", publish.newest_runs(), ids=lambda path: path.name)
def test_pages_show_the_newest_results(path):
    for (page, _), text in publish.render_sections(path).items():
        assert text in (ROOT / page).read_text()


def test_defaults_table_shows_the_median_of_the_ratios_in_each_round():
    assert tables.defaults_table(ROUNDS).splitlines()[2:] == [
        "| Celeriac on Redis | 4.0× | 3.0× |",
        "| Stock Celery † | 1× (300/s) | 1× (20/s) |",
        "| taskiq | 2.0× | not supported |",
        "| huey † | failed | failed |",
    ]


def test_rabbitmq_rows_are_compared_with_stock_celery_on_rabbitmq():
    rounds = {
        "Stock Celery": [rates(delay=100)],
        "Celeriac on RabbitMQ": [rates(delay=600)],
        "Stock Celery on RabbitMQ": [rates(delay=300)],
    }
    assert tables.defaults_table(rounds).splitlines()[3:] == [
        "| Celeriac on RabbitMQ | 2.0× |",
        "| Stock Celery on RabbitMQ † | 1× (300/s) |",
    ]


def test_performance_page_shows_every_system_and_the_readme_shows_every_broker(tmp_path):
    run = {
        "measured_at": "2030-01-02T00:00:00+00:00",
        "machine": {"cores": 2, "cpu": "a CPU", "load_before": 0.0},
        "versions": {},
        "rounds": {system.name: [rates(delay=100)] for system in SYSTEMS},
    }
    path = tmp_path / "2030-01-02-0000-defaults.json"
    path.write_text(json.dumps(run))

    sections = {page.name: text for (page, _), text in publish.render_sections(path).items()}

    assert all(f"| {system.name} " in sections["performance.md"] for system in SYSTEMS)
    for row in ("quick start's plan", "on SQLite", "on PostgreSQL", "on Redis", "on RabbitMQ", "dramatiq"):
        assert f"{row} |" in sections["README.md"]
    assert "concurrency = 8" not in sections["README.md"]


def test_publish_updates_both_pages_and_deletes_superseded_results(tmp_path):
    (tmp_path / "docs").mkdir()
    pages = ["README.md", "docs/performance.md"]
    for page in pages:
        (tmp_path / page).write_text((ROOT / page).read_text())
    run = {
        "measured_at": "2030-01-02T00:00:00+00:00",
        "machine": {"cores": 2, "cpu": "a CPU", "load_before": 3.0},
        "versions": {},
        "rounds": ROUNDS,
    }
    names = ["2030-01-01-0000-defaults.json", "2030-01-01-0000-tuned.json", "2030-01-02-0000-defaults.json"]
    for name in names:
        (tmp_path / name).write_text(json.dumps(run))

    publish.publish_results(tmp_path / names[2], root=tmp_path)

    for page in pages:
        assert tables.defaults_table(ROUNDS) in (tmp_path / page).read_text()
        assert "may be unreliable" in (tmp_path / page).read_text()
    assert sorted(path.name for path in tmp_path.glob("*.json")) == names[1:]


def test_lost_task_voids_a_round_for_a_peer_and_stops_the_run_for_celeriac():
    def lose_task():
        raise TimeoutError("the workers stalled")

    assert measure_rounds({"huey": lose_task}, 2) == {"huey": [{}, {}]}
    with pytest.raises(TimeoutError):
        measure_rounds({"Celeriac on Redis": lose_task}, 1)
