"""Ordinary set-ups, and whether the start checks refuse them. A false refusal is an outage.

Those that consist of a test runner are in `tests/integration/testing`.
"""

import shutil
import socket
import sys
import uuid
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace

import psycopg
import pytest
from celery import Celery
from kombu import Queue as KombuQueue
from redis import Redis

from celeriac import Operator, Policy, Schedule
from celeriac.app.checks.forecast import forecast_from_plan, forecast_from_servers
from celeriac.app.checks.startup import require_deployment_for_action
from celeriac.app.deployment import occupancy
from celeriac.app.deployment.former_stores import record_stores
from celeriac.control.policies.pausing import pause
from celeriac.control.storage.moving import forget_former_stores, move_between_brokers
from celeriac.errors import StartRefused
from celeriac.plan import Pool, Queue
from celeriac.plan.default_files import note_broker_of_workers
from celeriac.plan.model import DEFAULT_BROKER
from celeriac.plan.reading import plan_from_mapping
from celeriac.runtime import System
from servers.redis_server import running_redis
from support.deployments import run_chores, stop

pytestmark = pytest.mark.sampled(one_in=3)

LIMITED = {"mail": Policy(concurrency=1)}
POOLS = {"web": Pool(queues=("default",))}
ROLES = ("worker", "beat", "recorder")
SET_UPS = []


class World:
    """The servers and hosts of one set-up. A host is a directory."""

    def __init__(self, request, stack):
        self._fixture = request.getfixturevalue
        self._stack = stack
        self.start = self._fixture("process")
        self.redis = self._fixture("redis_server").database
        self.folder = self._fixture("tmp_path")
        self.patch = self._fixture("monkeypatch")
        self.patch.delenv("CELERIAC_ISOLATE")

    def postgres(self):
        return self._fixture("postgres_server").new_database()

    def rabbitmq(self):
        return self._fixture("rabbitmq_server").new_vhost()

    def own_redis(self, *commands, stack=None):
        """Start a server that the set-up may configure or stop."""
        folder = self.folder / uuid.uuid4().hex
        folder.mkdir()
        url = (stack or self._stack).enter_context(running_redis(folder)).url
        run(url, *commands)
        return url

    def deploy(self, **keys):
        """Start every kind of process, and send a plain task and a limited one."""
        apps = [self.start(role, tasks=LIMITED, **keys) for role in ROLES]
        for name in ("plain", "mail"):
            self.start(tasks=LIMITED, **keys).send_task(name)
        return apps

    def deploy_and_stop(self, **keys):
        for app in self.deploy(**keys):
            stop(app)

    def consume(self, app):
        connection = self._stack.enter_context(app.connection_for_read())
        connection.Consumer([KombuQueue("default")], callbacks=[print]).consume()

    def keep_running(self, *apps):
        """Let workers and recorders renew their entries whenever another process waits for that."""
        self.patch.setattr(occupancy, "time", SimpleNamespace(sleep=lambda _: list(map(run_chores, apps))))

    def forbid_waiting(self):
        self.patch.setattr(occupancy, "time", SimpleNamespace(sleep=lambda _: pytest.fail("it waits")))

    def let_entries_linger(self):
        self.patch.setattr(occupancy, "time", SimpleNamespace(sleep=lambda _: None))
        self.patch.setattr(occupancy, "_WATCH_S", 2)

    def send_and_check(self, **keys):
        sender = self.start(tasks=LIMITED, **keys)
        sender.send_task("mail")
        assert forecast_from_servers(sender.celeriac.plan) == []

    def let_entries_expire(self, url):
        def expire(_):
            execute(url, "DELETE FROM celeriac.celeriac_documents WHERE key LIKE 'shop:occupant:%'")

        self.patch.setattr(occupancy, "time", SimpleNamespace(sleep=expire))

    def add_cache(self, url):
        caches = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": url}}
        settings = SimpleNamespace(configured=True, CACHES=caches)
        self.patch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))

    def enter_container(self):
        self.patch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        self.patch.setattr("celeriac.plan.rules.platforms._device_of", lambda _: 0)

    def rename_host(self):
        self.patch.setattr(socket, "gethostname", lambda: "another-host")


def run(url, *commands):
    with Redis.from_url(url) as client:
        for command in commands:
            client.execute_command(*command.split())


def execute(url, statement):
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(statement)


def copy_database(url):
    """Return the URL of a copy. PostgreSQL copies only a database without connections."""
    server, _, name = url.rpartition("/")
    copy = f"copy_{uuid.uuid4().hex}"
    others = f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE datname = '{name}'"
    execute(f"{server}/postgres", others)
    execute(f"{server}/postgres", f"CREATE DATABASE {copy} TEMPLATE {name}")
    return f"{server}/{copy}"


def prefixed(prefix):
    return {"broker_transport_options": {"global_keyprefix": prefix}}


def set_up(steps):
    SET_UPS.append(pytest.param(steps, id=steps.__name__, marks=getattr(steps, "pytestmark", ())))
    return steps


def refused(code):
    return pytest.raises(StartRefused, match=code)


def assert_forecast(app, code):
    plan = app.celeriac.plan
    assert code in {
        problem.code for problem in (*forecast_from_plan(plan, app), *forecast_from_servers(plan))
    }


# Healthy set-ups.


@set_up
def sender_whose_role_has_no_grants(world):
    state, role = world.postgres(), f"web_{uuid.uuid4().hex}"
    world.deploy(state=state)
    execute(state, f"CREATE ROLE {role} LOGIN")
    own = f"postgresql://{role}@{state.partition('@')[2]}"
    for url in (own, own.replace("127.0.0.1", "localhost")):
        app = world.start(state=url)
        app.send_task("plain")
        assert forecast_from_servers(app.celeriac.plan) == []


@set_up
def results_and_coordination_replaced_by_an_empty_redis(world):
    with ExitStack() as lost:
        old = world.own_redis(stack=lost)
        record_stores(world.start("worker", results=old, coordination=old).celeriac.plan)
    world.deploy(results=world.redis(2), coordination=world.redis(2))


@set_up
def staging_restored_from_a_backup_of_production(world):
    production, staging = world.postgres(), world.postgres()
    world.deploy(state=production)
    world.deploy(state=staging, broker=world.redis(2), host="staging")
    with psycopg.connect(production) as source, psycopg.connect(staging) as target:
        for key, value in source.execute("SELECT key, value FROM celeriac.celeriac_documents"):
            target.execute("UPDATE celeriac.celeriac_documents SET value = %s WHERE key = %s", (value, key))
    world.let_entries_linger()
    world.send_and_check(state=staging, broker=world.redis(2), host="staging")
    world.let_entries_expire(staging)
    world.deploy(state=staging, broker=world.redis(2), host="staging")


@set_up
def empty_database_at_the_same_address(world):
    state = world.postgres()
    world.deploy(state=state)
    execute(state, "TRUNCATE celeriac.celeriac_documents")
    world.deploy(state=state)


@set_up
def review_app_reuses_a_redis_database(world):
    earlier = world.postgres()
    record_stores(world.start("worker", host="earlier", state=earlier).celeriac.plan)
    state = world.postgres()
    execute(state, f"DROP DATABASE {earlier.rpartition('/')[2]} WITH (FORCE)")
    world.deploy(state=state)


@set_up
def second_checkout(world):
    for host in ("first", "second", "first"):
        world.deploy_and_stop(host=host)


@set_up
def two_projects_without_a_name(world):
    for host in ("blog", "billing"):
        world.deploy_and_stop(host=host, name="celeriac")


@set_up
def runtime_directory_deleted(world):
    for number, environment in enumerate((None, "production"), 1):
        keys = {"environment": environment, "broker": world.redis(number), "host": str(environment)}
        world.deploy_and_stop(**keys)
        shutil.rmtree(world.folder / keys["host"] / ".celeriac")
        world.deploy_and_stop(**keys)


@set_up
@pytest.mark.slow
def laptop_with_rabbitmq_and_a_limit(world):
    rabbitmq = world.rabbitmq()
    for host in ("first", "second"):
        world.deploy_and_stop(broker=rabbitmq, host=host)


@set_up
def laptop_after_its_first_up(world):
    keys = {"broker": DEFAULT_BROKER, "environments": ("production",)}
    note_broker_of_workers(world.start(**keys).celeriac.plan)
    world.deploy(**keys)


@set_up
def two_named_projects(world):
    for name in ("blog", "billing"):
        world.deploy(host=name, name=name, queues={name: Queue()})


@set_up
def directory_moved_to_a_new_host(world):
    world.deploy_and_stop()
    (world.folder / "first").rename(world.folder / "moved")
    world.rename_host()
    world.deploy(host="moved")


@set_up
def project_renamed_after_its_workers_have_stopped(world):
    for role in ROLES:
        stop(world.start(role))
    world.deploy(name="store")


@set_up
def environment_introduced_in_a_rolling_deploy(world):
    world.consume(world.start("worker"))
    world.start("worker", environment="production")


@set_up
def review_apps_with_prefixes(world):
    for name in ("one", "two"):
        coordination = f"{world.redis(1)}?global_keyprefix={name}:"
        world.deploy(host=name, celery=prefixed(f"{name}:"), coordination=coordination)


@set_up
def review_apps_with_database_numbers(world):
    for number in (1, 2):
        world.deploy(host=f"app-{number}", broker=world.redis(number))


@set_up
def blue_and_green(world):
    state = world.postgres()
    for host in ("blue", "green"):
        world.consume(world.deploy(host=host, state=state, environment="production")[0])


@set_up
def broker_that_has_lost_its_data(world):
    state = world.postgres()
    world.keep_running(world.deploy(state=state)[0])
    run(world.redis(1), "FLUSHDB")
    world.start(state=state, tasks=LIMITED).send_task("mail")
    world.deploy(state=state)


@set_up
def broker_replaced_while_the_old_workers_run(world):
    state = world.postgres()
    with ExitStack() as lost:
        old = world.start("worker", state=state, broker=world.own_redis(stack=lost))
    world.let_entries_expire(state)
    expire = occupancy.time.sleep
    steps = [lambda _: run_chores(old), expire]
    world.patch.setattr(occupancy.time, "sleep", lambda _: steps.pop(0)(None))
    world.deploy(state=state)


@set_up
def broker_replaced_just_after_its_processes_were_killed(world):
    state = world.postgres()
    for role in ROLES:
        world.start(role, state=state)
    world.let_entries_linger()
    world.send_and_check(state=state, broker=world.redis(2))
    world.patch.setattr(occupancy, "has_exited", lambda _: True)
    world.forbid_waiting()
    assert forecast_from_servers(world.start(state=state, broker=world.redis(2)).celeriac.plan) == []


@set_up
def broker_moved_while_the_old_processes_run(world):
    state = world.postgres()
    old = [world.start(role, state=state) for role in ROLES]
    world.consume(old[0])
    move_between_brokers(old[0].celeriac.plan, world.redis(1), world.redis(2))
    world.forbid_waiting()
    world.deploy(state=state, broker=world.redis(2))


@set_up
def fallback_brokers_share_a_store(world):
    brokers = (world.redis(1), world.redis(2))
    world.keep_running(world.start("worker", coordination=world.redis(3), broker=brokers[1]))
    world.start("worker", coordination=world.redis(3), broker=brokers)


@set_up
def stock_sender(world):
    world.deploy()
    with Celery(broker=world.redis(1), set_as_current=False) as stock:
        stock.send_task("plain")
    world.deploy()


@set_up
def sender_cannot_reach_the_records(world):
    world.deploy(state=world.postgres())
    world.start(state="postgresql://127.0.0.1:1/shop").send_task("plain")


@set_up
def redis_without_administrative_commands(world):
    world.deploy(broker=world.own_redis("ACL SETUSER default -config -info -client"))


@set_up
def redis_that_evicts_only_expiring_keys(world):
    world.deploy(broker=world.own_redis("CONFIG SET maxmemory 1gb maxmemory-policy volatile-lru"))


@set_up
def redis_with_an_eviction_policy_but_no_limit(world):
    world.deploy(broker=world.own_redis("CONFIG SET maxmemory-policy allkeys-lru"))


@set_up
def heroku_with_only_redis(world):
    world.patch.setenv("DYNO", "worker.1")
    world.start("worker")
    world.start().send_task("plain")


@set_up
def results_disabled(world):
    world.deploy(results="disabled://")


@set_up
def new_password_and_address(world):
    store = world.own_redis()
    world.deploy(results=store, coordination=store)
    run(store, "ACL SETUSER shop on >s3cret ~* &* +@all")
    store = store.replace("127.0.0.1", "shop:s3cret@localhost")
    world.deploy(results=store, coordination=store, broker=world.redis(1).replace("127.0.0.1", "localhost"))


@set_up
@pytest.mark.slow
def rabbitmq_workers_in_containers(world):
    world.enter_container()
    rabbitmq = world.rabbitmq()
    world.start("worker", broker=rabbitmq)
    world.start("worker", broker=rabbitmq, host="second")
    keys = {"results": world.redis(2), "celery": {"task_acks_late": False}}
    world.start("worker", broker=world.rabbitmq(), host="third", **keys)


# Set-ups that would lose work. The plain sends in them are still accepted.


@set_up
def first_send_to_a_default_file(world):
    app = world.start(broker=DEFAULT_BROKER)
    assert_forecast(app, "APP-862")
    with refused("APP-862"):
        app.send_task("plain")


@set_up
def cache_in_the_brokers_database(world):
    world.add_cache(world.redis(1))
    assert_forecast(world.start(), "PLAN-412")
    with refused("PLAN-412"):
        world.start().send_task("plain")


@set_up
def cache_in_the_database_of_the_results(world):
    world.add_cache(world.redis(2))
    world.start(results=world.redis(2)).send_task("plain")
    with refused("PLAN-412"):
        world.start("worker", results=world.redis(2))


@set_up
def redis_that_evicts_any_key(world):
    cache = world.own_redis("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru")
    for name in ("broker", "results", "coordination"):
        assert_forecast(world.start(**{name: cache}), "BROKER-836")
        with refused("BROKER-836") if name == "broker" else nullcontext():
            world.start(**{name: cache}).send_task("plain")
        with refused("BROKER-836"):
            world.start("worker", **{name: cache})


@set_up
def results_moved_to_another_database(world):
    record_stores(world.deploy()[0].celeriac.plan)
    sender = world.start(results=world.redis(2))
    assert_forecast(sender, "APP-861")
    result = sender.send_task("plain")
    with refused("APP-861"):
        result.ready()
    with refused("APP-861"):
        world.start("worker", results=world.redis(2))


@set_up
def state_added(world):
    record_stores(world.deploy()[0].celeriac.plan)
    state = world.postgres()
    world.start(state=state).send_task("plain")
    with refused("APP-861"):
        world.start("worker", state=state)


@set_up
def sender_with_only_the_brokers_url(world):
    world.deploy(coordination=world.redis(2))
    sender = world.start(host="web", tasks=LIMITED)
    sender.send_task("plain")
    with refused("APP-861"):
        sender.send_task("mail")


@set_up
def blue_and_green_with_default_records(world):
    world.deploy_and_stop(host="blue", environment="production")
    with refused("APP-861"):
        world.start("recorder", host="green", environment="production")


@set_up
def two_checkouts_at_once(world):
    world.deploy()
    with refused("APP-861"):
        world.start("recorder", host="second")


@set_up
def recorder_in_a_container(world):
    world.enter_container()
    assert_forecast(world.start("worker"), "PLAN-347")
    with refused("PLAN-347"):
        world.start("recorder")


@set_up
def beat_in_a_container_on_rabbitmq(world):
    world.enter_container()
    with refused("PLAN-347"):
        world.start("beat", broker="amqp://127.0.0.1:1")


@set_up
def development_plan_on_heroku(world):
    world.patch.setenv("DYNO", "worker.1")
    assert_forecast(world.start(broker=DEFAULT_BROKER), "PLAN-347")


@set_up
def staging_inherits_state(world, host_name="127.0.0.1"):
    state = world.postgres()
    production = world.start("worker", state=state)
    state = state.replace("127.0.0.1", host_name)
    staging = {"state": state, "broker": world.redis(2), "host": "staging", "tasks": LIMITED}
    world.keep_running(production)
    app = world.start(**staging)
    assert_forecast(app, "APP-861")
    app.send_task("plain")
    with refused("APP-861"):
        app.send_task("mail")
    with refused("APP-861"):
        pause(System.loaded(app.celeriac.plan, app), ["queue:default"], None)
    with refused("APP-861"):
        world.start("worker", **staging)
    move_between_brokers(production.celeriac.plan, world.redis(1), world.redis(2))
    world.start("worker", **staging)


@set_up
def staging_reaches_the_state_under_another_name(world):
    staging_inherits_state(world, "localhost")


@set_up
def running_deployments_of_one_environment_share_the_records(world):
    state = world.postgres()
    world.keep_running(world.start("recorder", state=state, coordination=world.redis(1)))
    second = {"state": state, "broker": world.redis(2), "coordination": world.redis(2), "host": "second"}
    assert_forecast(world.start(**second), "APP-902")
    with refused("APP-902"):
        require_deployment_for_action(world.start(**second).celeriac.plan, ("state",))
    with refused("APP-902"):
        world.start("recorder", **second)
    world.let_entries_expire(state)
    world.start("recorder", **second)


@set_up
def staging_inherits_only_the_records(world):
    state = world.postgres()
    for environment in (None, "production"):
        world.deploy(state=state, coordination=world.redis(1), environment=environment)
    own = {"broker": world.redis(2), "coordination": world.redis(2), "host": "staging"}
    app = world.start(state=state, environment="staging", **own)
    assert_forecast(app, "APP-902")
    with refused("APP-902"):
        require_deployment_for_action(app.celeriac.plan, ("state",))
    with refused("APP-902"):
        world.start("recorder", state=state, environment="staging", **own)
    world.let_entries_expire(state)
    forget_former_stores(app.celeriac.plan)
    world.start("recorder", state=state, environment="staging", **own)


@set_up
def staging_starts_while_production_has_no_worker(world):
    state = world.postgres()
    world.start("worker", state=state)
    world.let_entries_expire(state)
    staging = {"state": state, "broker": world.redis(2), "host": "staging"}
    with refused("APP-861"):
        world.start("worker", environment="staging", **staging)
    with refused("APP-861"):
        world.start(environment="staging", tasks=LIMITED, **staging).send_task("mail")
    sender = world.start(state=state, tasks=LIMITED)
    for _ in range(2):
        sender.send_task("mail")
    with refused("APP-861"):
        world.start("worker", **staging)
    forget_former_stores(world.start(**staging).celeriac.plan)
    world.start("worker", **staging)


@set_up
def worker_restarts_beside_an_empty_broker_without_waiting(world):
    state = world.postgres()
    world.deploy(state=state)
    run(world.redis(1), "FLUSHDB")
    world.forbid_waiting()
    world.deploy(state=state)


@set_up
def project_renamed_after_its_worker_was_killed(world):
    world.consume(world.start("worker"))
    world.patch.setattr("celeriac.app.deployment.queue_owners.process_may_be_alive", lambda *_: False)
    world.start("worker", name="store")


@set_up
def staging_differs_only_by_a_prefix(world):
    world.keep_running(world.start("worker"))
    with refused(r"(?s)APP-861.*\?global_keyprefix=staging:"):
        world.start("worker", host="staging", celery=prefixed("staging:"))


@set_up
def two_local_brokers_share_the_default_files(world):
    first = world.start("worker", broker="sqlite:///.celeriac/first.db")
    world.start("worker", broker="sqlite:///.celeriac/first.db?durability=relaxed")
    with refused("APP-861"):
        world.start("worker", broker="sqlite:///.celeriac/second.db")
    move_between_brokers(first.celeriac.plan, "sqlite:///.celeriac/first.db", "sqlite:///.celeriac/second.db")
    world.start("worker", broker="sqlite:///.celeriac/second.db")


@set_up
def another_project_consumes_the_queue(world):
    world.consume(world.start("worker", environment="production"))
    for keys in ({"name": "blog"}, {"environment": "staging"}):
        with refused("APP-960"):
            world.start("worker", host="second", **keys)
    world.start("worker", host="second", name="blog", queues={"blog": Queue()})
    forget_former_stores(world.start(name="store").celeriac.plan)
    world.start("worker", name="store")


@set_up
def sender_whose_queue_another_project_consumes(world):
    world.consume(world.start("worker"))
    blog = {"host": "blog", "name": "blog", "queues": {"default": Queue(), "posts": Queue()}}
    pools = {"web": Pool(queues=("default", "posts"))}
    world.start(**blog).send_task("sent.on.purpose")
    sender = world.start(pools=pools, **blog)
    sender.send_task("plain", queue="posts")
    with refused("APP-960"):
        sender.send_task("plain")
    with refused("APP-960"):
        world.start("beat", pools=pools, **blog)
    with refused("APP-960"):
        require_deployment_for_action(sender.celeriac.plan, ())
    forget_former_stores(sender.celeriac.plan)
    sender.send_task("plain")


@set_up
def service_sends_to_the_queue_of_another(world):
    world.consume(world.start("worker"))
    pools = {"web": Pool(queues=("posts",)), "shop": Pool(queues=("default",), replicas=0)}
    blog = world.start(host="blog", name="blog", queues={"default": Queue(), "posts": Queue()}, pools=pools)
    blog.send_task("plain")
    assert forecast_from_servers(blog.celeriac.plan) == []
    forget_former_stores(blog.celeriac.plan)
    world.start("worker")


@set_up
def staging_sends_while_production_has_no_worker(world):
    stop(world.start("worker", environment="production"))
    for keys in ({"environment": "production"}, {}, {"name": "store", "environment": "production"}):
        world.start(pools=POOLS, **keys).send_task("plain")
    sender = world.start(pools=POOLS, environment="staging")
    with refused("APP-960"):
        sender.send_task("plain")
    forget_former_stores(sender.celeriac.plan)
    sender.send_task("plain")


@set_up
def canary_on_the_queue_of_production(world):
    world.consume(world.start("worker", environment="production"))
    with refused(r"(?s)APP-960.*canary needs the same name and CELERIAC_ENV"):
        world.start("worker", host="canary", environment="canary")
    world.start("worker", host="canary", environment="production")


@set_up
def stopped_project_has_tasks_in_the_queue(world):
    world.deploy_and_stop()
    blog = {"host": "blog", "name": "blog", "pools": POOLS}
    assert_forecast(world.start(**blog), "APP-961")
    with refused("APP-961"):
        world.start("worker", **blog)
    world.start("worker", broker=world.redis(2), **blog)
    forget_former_stores(world.start(**blog).celeriac.plan)
    world.start("worker", **blog)


@set_up
def copy_of_a_broker_has_the_calls_of_production(world):
    production = world.postgres()
    world.start("worker", broker=production, environment="production")
    world.start(broker=production, environment="production").send_task("remind", countdown=3600)
    copy = copy_database(production)
    for environment in ("staging", None):
        with refused(r"(?s)APP-961.*\?schema=staging"):
            world.start("worker", broker=copy, host="staging", environment=environment)
    staging = {"host": "staging", "environment": "staging"}
    world.start("worker", broker=f"{copy}?schema=staging", **staging)
    world.start("worker", broker=copy, host="restored", environment="production")
    forget_former_stores(world.start(broker=copy, **staging).celeriac.plan)
    world.start("worker", broker=copy, **staging)


@set_up
def copy_of_a_coordination_store_has_the_schedules_of_production(world):
    state = world.postgres()
    production = world.start("worker", state=state, environment="production")
    staging = {"broker": world.redis(2), "host": "staging", "environment": "staging"}
    world.let_entries_expire(idle := copy_database(state))
    world.start("worker", state=idle, **staging)
    run(world.redis(2), "FLUSHDB")

    @production.task(name="bill", shared=False)
    def bill():
        pass

    Operator(production).set_schedule("bill", Schedule(task="bill", cron="@daily"))
    copy = copy_database(state)
    for role in ("worker", "beat"):
        with refused(r"(?s)APP-961.*1 stored schedule.*set \[celeriac\].state to"):
            world.start(role, state=copy, **staging)
    world.start("worker", state=f"{copy}?schema=staging", **staging)


@set_up
def staging_inherits_the_results(world):
    production = world.start("worker", results=world.redis(3))
    world.keep_running(production)
    staging = {"broker": world.redis(2), "host": "staging"}
    for environment in (None, "staging"):
        assert_forecast(world.start(results=world.redis(3), environment=environment, **staging), "APP-902")
        with refused("APP-902"):
            world.start("worker", results=world.redis(3), environment=environment, **staging)
    world.start("worker", results=world.redis(4), **staging)
    prefix = {"result_backend_transport_options": {"global_keyprefix": "review:"}}
    world.start("worker", results=world.redis(3), broker=world.redis(5), host="review", celery=prefix)
    move_between_brokers(production.celeriac.plan, world.redis(1), world.redis(6))
    world.start("worker", results=world.redis(3), broker=world.redis(6))


@set_up
def beat_of_staging_inherits_the_coordination_store(world):
    world.keep_running(world.start("worker", coordination=world.redis(3)))
    with refused("APP-861"):
        world.start("beat", coordination=world.redis(3), broker=world.redis(2), host="staging")


@set_up
def plan_on_a_server_without_a_name(world):
    def start(role=None, **keys):
        plan = plan_from_mapping({"broker": world.redis(1), **keys}, world.folder)
        return world.start(role, name=plan.name, has_name=plan.has_name, broker=plan.broker)

    start().send_task("plain")
    assert_forecast(start(), "PLAN-982")
    for role in ROLES:
        with refused(r'(?s)PLAN-982.*add name = "celeriac"'):
            start(role)
    start("worker", name="celeriac")
    start("worker", broker="sqlite:///local/broker.db")


@pytest.mark.parametrize("steps", SET_UPS)
def test_set_up(request, process, steps):
    with ExitStack() as stack:
        steps(World(request, stack))
