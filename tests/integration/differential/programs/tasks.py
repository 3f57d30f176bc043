"""Tasks that many programs use."""

from celery import shared_task
from effects import note, open_gate, until


class ShopError(Exception):
    pass


@shared_task
def add(x, y):
    return x + y


@shared_task
def total(numbers):
    return sum(numbers)


@shared_task
def echo(value):
    return value


@shared_task
def arguments(*args, **kwargs):
    return [args, kwargs]


@shared_task
def fail(*_):
    raise ShopError("sold out")


@shared_task
def record(value, log):
    note(log, value)
    return value


@shared_task
def record_error(request, error, traceback, log):
    note(log, f"{request.task.rpartition('.')[2]} raised {type(error).__name__}")


@shared_task(bind=True)
def read_request(self, *names):
    return [self.request.get(name) for name in names]


@shared_task(bind=True)
def read_queue(self, *_, **__):
    return self.request.delivery_info["routing_key"]


@shared_task(bind=True)
def add_on_retry(self, x, y):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return x + y


@shared_task(bind=True, max_retries=1)
def fail_after_retry(self, *_):
    raise self.retry(exc=ShopError("sold out"), countdown=0)


@shared_task
def hold(log):
    open_gate(f"{log}-started")
    until(log)
    return "released"
