"""`BlockedTaskStore` on each coordination store's real server, with tasks parked by this and the previous release."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from applications.inline_shop import Shop
from celeriac import Batch, Plan, Policy, Unique, create_app, tell, wait_for
from celeriac.app.pending_stores.blocked import BlockedTaskStore
from celeriac.control.policies.limits import read_limit_usage_reports
from celeriac.coordination.redis.store import RedisCoordination
from celeriac.coordination.sql.tables import permits
from celeriac.flow import get_flow_control
from celeriac.flow.interventions.overrides import PauseAndOverrideStore
from celeriac.pending import TaskFilter
from celeriac.pending.search_limits import limit_searches
from celeriac.runtime import System
from support.messages import take_all
from support.waiting import eventually

pytestmark = [pytest.mark.typical, pytest.mark.full(on=["cluster"]), pytest.mark.sampled(one_in=3)]

POLICIES = {
    "import": Policy(key="value", concurrency=1),
    "save": Policy(batch=Batch(size=10, wait=timedelta(hours=1))),
    "sync": Policy(key="value", unique=Unique(on_conflict="again", key="value")),
    "paused": Policy(concurrency=5),
}
BLOCKED = {"concurrency": 2, "batch": 2, "duplicate": 1, "pause": 1, "event": 1, "dependency": 1}


def accept(value: object = None) -> None: ...


def make_app(folder: Path, name: str, coordination: str = "") -> Any:
    broker = f"sqlite:///{folder}/broker.db?durability=relaxed"
    app = create_app(Plan(name=name, folder=folder, broker=broker, coordination=coordination, tasks=POLICIES))
    for task in (*POLICIES, "plain"):
        app.task(name=task, shared=False)(accept)
    return app


def strip_groups(store: Any) -> None:
    """Leave the parked tasks as builds before 0.1.0 store them."""
    if isinstance(store, RedisCoordination):
        store._client.delete(*(store._redis_key("permits", name) for name in ("index", "indexed")))
    else:
        with store._write_transaction() as connection:
            connection.execute(permits.update().values(task_group=None))


class Scene:
    """An app with tasks that are blocked for every reason."""

    def __init__(self, folder: Path, coordination: str) -> None:
        self.app = make_app(folder, f"shop-{uuid4().hex}", coordination)
        self.flow, self.plan, tasks = get_flow_control(self.app), self.app.celeriac.plan, self.app.tasks
        PauseAndOverrideStore(self.plan.name, self.flow.store).pause("task:paused")
        self.imports = [tasks["import"].delay("north").id for _ in range(3)]
        self.syncs = [tasks["sync"].delay("north").id for _ in range(2)]
        for number in range(2):
            tasks["save"].delay(number)
        tasks["paused"].delay()
        wait_for("paid", key=7, then=tasks["plain"].s(), timeout="1h")
        tasks["plain"].apply_async(after=[self.imports[0]])
        self.blocked = BlockedTaskStore(System(self.plan, lambda: self.app))


def reasons(blocked: BlockedTaskStore) -> dict[str | None, int | None]:
    return {count.reason: count.count for count in blocked.count() if count.count}


@pytest.fixture
def scene(tmp_path: Path, coordination_url: str) -> Iterator[Scene]:
    made = Scene(tmp_path, coordination_url)
    yield made
    made.blocked.close()
    made.flow.store.close()
    made.app.close()


def test_tasks_are_counted_and_found_whichever_release_has_parked_them(scene: Scene) -> None:
    assert reasons(scene.blocked) == BLOCKED
    strip_groups(scene.flow.store)
    assert reasons(scene.blocked) == BLOCKED
    assert Counter(task.reason for task in scene.blocked.scan(TaskFilter())) == BLOCKED
    last, held = scene.blocked.find(scene.imports[2]), scene.blocked.find(scene.syncs[1])
    assert last is not None
    assert (last.blocked_by, last.key, last.position, last.holders) == (
        "import",
        "north",
        1,
        (scene.imports[0],),
    )
    assert held is not None
    assert (held.reason, held.holders) == ("duplicate", (scene.syncs[0],))
    assert scene.blocked.find(scene.imports[0]) is None
    scene.flow.sweeper.sweep_due_limits()
    assert (
        sum(
            label.startswith(scene.plan.name)
            for label in scene.flow.context.permits.groups_with_parked_tasks()
        )
        == 7
    )
    assert reasons(scene.blocked) == BLOCKED


def test_age_excludes_a_countdown(tmp_path: Path, coordination_url: str) -> None:
    shop = Shop(tmp_path, Policy(concurrency=1), name=f"shop-{uuid4().hex}", coordination=coordination_url)
    PauseAndOverrideStore(shop.plan.name, shop.flow.store).pause("task:a")
    with (
        shop.app,
        closing(shop.flow.store),
        closing(BlockedTaskStore(System.loaded(shop.plan, shop.app))) as blocked,
    ):
        due_at = time.time() + 1
        shop.a.apply_async(countdown=1)
        shop.work(shop.blocked)
        (count,) = blocked.count()
        assert count.oldest_age_s <= time.time() - due_at + 0.1


def test_the_limits_in_use_are_counted(scene: Scene) -> None:
    permits = scene.flow.context.permits
    assert permits.count_active_limits() == len(permits.active_limit_names("", 1_000_000)) > 0


def test_a_timed_out_wait_is_due_without_a_worker(scene: Scene) -> None:
    assert not any(count.due for count in scene.blocked.count())
    wait_for("never", then=scene.app.tasks["plain"].s(), timeout=timedelta(milliseconds=50))
    eventually(lambda: sum(count.due for count in scene.blocked.count()) == 1, within=60)


def test_only_revoked_tasks_are_removed(scene: Scene) -> None:
    def fail(messages: Sequence[Any]) -> list[str]:
        raise OSError("the result backend is down")

    def revoke_all_but_one(messages: Sequence[Any]) -> list[str]:
        return [message.headers["id"] for message in messages if message.headers["id"] != scene.imports[2]]

    with pytest.raises(OSError, match="backend"):
        list(scene.blocked.remove(TaskFilter(), None, fail))
    assert reasons(scene.blocked) == BLOCKED
    removed = [
        task_id for ids in scene.blocked.remove(TaskFilter(), None, revoke_all_but_one) for task_id in ids
    ]
    assert len(removed) == sum(BLOCKED.values()) - 1
    assert reasons(scene.blocked) == {"concurrency": 1}
    assert [message.headers["id"] for message in take_all(scene.app)] == [scene.imports[0], scene.syncs[0]]


def test_export_moves_every_task_and_pause_to_another_store(scene: Scene, tmp_path: Path) -> None:
    assert list(scene.blocked.export(scene.app)) == []
    (tmp_path / "new").mkdir()
    target = make_app(tmp_path / "new", scene.plan.name)
    moved = sum(sum(batch.values()) for batch in scene.blocked.export(target))
    assert moved == sum(BLOCKED.values())
    assert reasons(scene.blocked) == {}
    with closing(BlockedTaskStore(System.loaded(target.celeriac.plan, target))) as blocked:
        assert reasons(blocked) == BLOCKED
        # The first call moves with the broker's queues, and keeps its turn.
        assert blocked.find(scene.imports[1]).holders == (scene.imports[0],)
    assert take_all(target) == []
    assert tell("paid", key=7, app=target) == 1
    target.close()


def test_listing_a_queue_reads_no_tasks_of_other_queues(scene: Scene) -> None:
    queue = next(scene.blocked.scan(TaskFilter())).queue
    with limit_searches(1000) as searches:
        assert not list(scene.blocked.scan(TaskFilter(), "other"))
    assert searches.read == 0
    assert Counter(task.reason for task in scene.blocked.scan(TaskFilter(), queue)) == BLOCKED
    strip_groups(scene.flow.store)
    assert Counter(task.reason for task in scene.blocked.scan(TaskFilter(), queue)) == BLOCKED
    scene.flow.sweeper.sweep_due_limits()


def test_key_with_waiting_tasks_is_reported_among_too_many_keys(scene: Scene, monkeypatch) -> None:
    assert not read_limit_usage_reports(scene.plan)[0].may_omit_keys
    monkeypatch.setattr("celeriac.flow.ordered.ordering._MAX_KEYS_COUNTED", 2)
    for key in "abc":
        scene.app.tasks["import"].delay(key)
    first = read_limit_usage_reports(scene.plan)[0]
    assert (first.key, first.waiting, first.may_omit_keys) == ("north", 2, True)
