"""Task classes, their hooks, decorators and the signals around a task."""

import functools
from contextvars import ContextVar

from celery import Task, current_app, current_task, shared_task, signals
from celery.exceptions import Ignore
from celery.worker.request import Request
from effects import note

from programs.celery import app
from programs.table import AnyOrder, ending, program
from programs.tasks import ShopError, add, read_request


def act(task, log, action):
    if action == "fail":
        raise ShopError("no")
    if action == "ignore":
        raise Ignore
    if action == "retry" and not task.request.retries:
        raise task.retry(exc=ShopError("again"), countdown=0)
    if action == "replace":
        return task.replace(add.s(1, 2))
    return "done"


class Hooked(Task):
    def before_start(self, task_id, args, kwargs):
        note(args[0], "before_start")

    def on_success(self, retval, task_id, args, kwargs):
        note(args[0], f"on_success {retval}")

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        note(args[0], f"on_retry {exc!r}")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        note(args[0], f"on_failure {exc!r} {einfo.type.__name__}")

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        note(args[0], f"after_return {status}")

    def on_replace(self, sig):
        note(self.request.args[0], f"on_replace {sig.task}")
        return super().on_replace(sig)


hooked = shared_task(bind=True, base=Hooked, name="programs.classes.hooked")(act)


@program(effects=["before_start", "on_success done", "after_return SUCCESS"])
def hooks_of_a_success(log):
    hooked.delay(log, "succeed")


@program(effects=["before_start", "on_failure ShopError('no') ShopError", "after_return FAILURE"])
def hooks_of_a_failure(log):
    hooked.delay(log, "fail")


@program(
    effects=AnyOrder(
        [
            "before_start",
            "on_retry ShopError('again')",
            "before_start",
            "on_success done",
            "after_return SUCCESS",
        ]
    )
)
def hooks_of_a_retry(log):
    hooked.delay(log, "retry")


@program(effects=["before_start"])
def hooks_of_an_ignored_task(log):
    hooked.delay(log, "ignore")


@program(3, effects=["before_start", "on_replace programs.tasks.add"])
def hooks_of_a_replaced_task(log):
    return hooked.delay(log, "replace").get()


@program("done")
def direct_call_has_no_hooks(log):
    return hooked(log, "succeed")


class Guarded(Task):
    def before_start(self, task_id, args, kwargs):
        if kwargs["user"] != "admin":
            raise PermissionError("denied")
        kwargs["user"] = "root"


@shared_task(base=Guarded)
def guarded(user):
    return user


@program(["SUCCESS 'root'", "FAILURE PermissionError('denied')"])
def before_start_checks_and_changes_arguments():
    return [ending(guarded.delay(user="admin")), ending(guarded.delay(user="guest"))]


class Injecting(Task):
    typing = False

    def __call__(self, *args, **kwargs):
        return {"wrapped": super().__call__("session", *args, **kwargs)}


@shared_task(base=Injecting)
def query(session, table):
    return [session, table]


@program({"wrapped": ["session", "orders"]})
def call_injects_an_argument():
    return query.delay("orders").get()


TENANT = ContextVar("tenant", default=None)


class TenantTask(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        options["headers"] = {**(options.get("headers") or {}), "tenant": TENANT.get()}
        return super().apply_async(args, kwargs, **options)

    def __call__(self, *args, **kwargs):
        with TENANT.set(self.request.get("tenant")):
            return super().__call__(*args, **kwargs)


@shared_task(bind=True, base=TenantTask)
def record_tenant(self, log, depth):
    note(log, TENANT.get())
    if not self.request.retries:
        raise self.retry(countdown=0)
    if depth:
        record_tenant.delay(log, depth - 1)


@program(effects=["acme"] * 4)
def base_class_passes_a_tenant_on(log):
    with TENANT.set("acme"):
        record_tenant.delay(log, 1)


class Skipping(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        if args[0] == "skip":
            return None
        return super().apply_async(args, kwargs, **options)

    def shadow_name(self, args, kwargs, options):
        return f"export of {args[0]}"


@shared_task(bind=True, base=Skipping)
def export(self, name):
    return self.request.shadow


@program([None, "export of orders"])
def base_class_skips_and_names_calls():
    return [export.delay("skip"), export.delay("orders").get()]


class Greeter(Task):
    name = "programs.classes.greeter"

    def __init__(self):
        self.greeting = "hello"

    def run(self, name):
        return f"{self.greeting} {name}"


greeter = app.register_task(Greeter())


@program("hello ada")
def task_written_as_a_class():
    return greeter.delay("ada").get()


@shared_task(bind=True, colour="red", key="k", unique=True, concurrency=7, timeout=0, batch="b")
def read_attributes(self, log):
    note(log, [self.colour, self.key, self.unique, self.concurrency, self.timeout, self.batch])


@program(effects=[["red", "k", True, 7, 0, "b"]] * 2)
def options_of_the_application_become_attributes(log):
    read_attributes.apply_async((log,), countdown=0.1)
    read_attributes.apply_async((log,), countdown=0.1)


class Importer(Task):
    def step(self, name):
        return f"step {name}"

    def sleep(self):
        return "own sleep"

    def cancel(self):
        return "own cancel"


@shared_task(bind=True, base=Importer)
def use_own_methods(self):
    return [self.step("a"), self.sleep(), self.cancel()]


@program(["step a", "own sleep", "own cancel"])
def methods_of_the_application_are_kept():
    return use_own_methods.delay().get()


@shared_task(bind=True)
def annotated(self, log):
    note(log, self.request.retries)
    raise self.retry(exc=ShopError("no"))


@program("FAILURE ShopError('no')", effects=[0, 1])
def task_annotations(log):
    return ending(annotated.delay(log))


def with_default_currency(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.setdefault("currency", current_app.conf["CELERY_SHOP_CURRENCY"])
        return function(*args, **kwargs)

    return wrapper


@shared_task
@with_default_currency
def price(amount, currency=None):
    """Format a price."""
    return f"{amount} {currency}"


@program(["5 JPY", "programs.classes.price", "Format a price."])
def decorated_function():
    return [price.delay(5).get(), price.name, price.__doc__]


@shared_task
def append_default(item, items=None, *, separator="-"):
    return separator.join([*(items or []), item])


@program(["a", "b+a"])
def default_and_keyword_only_parameters():
    return [append_default.delay("a").get(), append_default.delay("a", ["b"], separator="+").get()]


@shared_task
def call_others():
    before = current_task.request.id
    inner = [add(1, 2), read_request("called_directly", "id"), add.apply((3, 4)).result]
    return [*inner, current_task.name, current_task.request.id == before]


@program([3, [True, None], 7, "programs.classes.call_others", True])
def task_calls_others_in_its_process():
    return call_others.delay().get()


@shared_task(bind=True)
def mark_request(self):
    was_marked = hasattr(self.request, "mark")
    self.request.mark = True
    return was_marked


@program([False, False])
def each_run_has_a_new_request():
    return [mark_request.apply_async(queue="single").get() for _ in range(2)]


class NotingRequest(Request):
    def on_failure(self, exc_info, send_failed_event=True, return_ok=False):
        note(self.args[0], f"request saw {exc_info.type.__name__}")
        return super().on_failure(exc_info, send_failed_event=send_failed_event, return_ok=return_ok)


requested = shared_task(bind=True, Request=NotingRequest, name="programs.classes.requested")(act)


@program("FAILURE ShopError('no')", effects=["request saw ShopError"])
def request_class(log):
    return ending(requested.delay(log, "fail"))


signalled = shared_task(bind=True, name="programs.classes.signalled")(act)


@signals.task_prerun.connect
@signals.task_success.connect
@signals.task_retry.connect
@signals.task_failure.connect
@signals.task_postrun.connect
def note_signal(signal, sender, state=None, **_):
    if sender.name == "programs.classes.signalled":
        note(sender.request.args[0], f"{signal.name} {state}" if state else signal.name)


@program(effects=["task_prerun", "task_success", "task_postrun SUCCESS"])
def signals_of_a_success(log):
    signalled.delay(log, "succeed")


@program(effects=["task_prerun", "task_failure", "task_postrun FAILURE"])
def signals_of_a_failure(log):
    signalled.delay(log, "fail")


@program(
    effects=AnyOrder(
        [
            "task_prerun",
            "task_retry",
            "task_postrun RETRY",
            "task_prerun",
            "task_success",
            "task_postrun SUCCESS",
        ]
    )
)
def signals_of_a_retry(log):
    signalled.delay(log, "retry")


@program(effects=["task_prerun", "task_postrun IGNORED"])
def signals_of_an_ignored_task(log):
    signalled.delay(log, "ignore")


@signals.task_revoked.connect
def note_revoked(sender, request, expired, terminated, **_):
    if sender.name == "programs.classes.signalled":
        note(request.args[0], f"task_revoked expired={expired} terminated={terminated}")


@program(effects=["task_revoked expired=True terminated=False"])
def signal_of_an_expired_call(log):
    signalled.apply_async((log, "succeed"), expires=-1)


@shared_task
def beside_broken_handler():
    return "ran"


@signals.task_prerun.connect
def break_before_task(sender, **_):
    if sender.name == "programs.classes.beside_broken_handler":
        raise RuntimeError("broken handler")


@program("ran")
def error_in_a_signal_handler_is_only_logged():
    return beside_broken_handler.delay().get()


class FollowingUp(Task):
    def on_success(self, retval, task_id, args, kwargs):
        hooked.delay(args[0], "ignore")

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        self.update_state(state="NEEDS_REVIEW", meta={"error": str(exc)})
        note(args[0], self.AsyncResult(task_id).state)


following_up = shared_task(bind=True, base=FollowingUp, name="programs.classes.following_up")(act)


@program(effects=["before_start"])
def hook_sends_a_call(log):
    following_up.delay(log, "succeed")


@program(effects=["NEEDS_REVIEW"])
def hook_replaces_the_failed_state(log):
    following_up.delay(log, "fail")


class Swallowing(Task):
    def __call__(self, *args, **kwargs):
        try:
            return super().__call__(*args, **kwargs)
        except ShopError:
            return "fallback"


swallowing = shared_task(bind=True, base=Swallowing, name="programs.classes.swallowing")(act)


@program("fallback")
def call_turns_a_failure_into_a_value(log):
    return swallowing.delay(log, "fail").get()


class Base(app.Task):
    def run(self, value):
        return value + 1


class Derived(Base):
    name = "programs.classes.derived"

    def run(self, value):
        return super().run(value) * 10


derived = app.register_task(Derived())


@program(20)
def run_calls_its_base_class():
    return derived.delay(1).get()


class Reports:
    @staticmethod
    @shared_task(name="monthly report: α")
    def monthly():
        return "done"


@program("done")
def static_method_with_an_unusual_name():
    return Reports.monthly.delay().get()


@app.task(bind=True, time_limit=900, soft_time_limit=800, max_retries=7, acks_late=True)
def read_options(self):
    return [self.time_limit, self.soft_time_limit, self.max_retries, self.acks_late, self.request.timelimit]


@program([900, 800, 7, True, [900, 800]])
def task_reads_its_own_options():
    return read_options.delay().get()
