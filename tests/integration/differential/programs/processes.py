"""The ways in which tasks set up their process. The worker of the queue "single" has one process."""

import asyncio
import decimal
import functools
import locale
import logging
import os
import queue
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path

from celery import Task, current_task, shared_task, signals
from celery.utils.log import get_task_logger
from effects import FOLDER, note

from programs.table import program
from programs.tasks import record

SET_UP = {}
AT_IMPORT = ContextVar("at_import", default=None)
AT_WORKER_START = ContextVar("at_worker_start", default=None)
AT_PROCESS_START = ContextVar("at_process_start", default=None)
BEFORE_TASK = ContextVar("before_task", default=None)
CLIENT = ContextVar("client", default=None)
REGION = ContextVar("region", default=None)
LOCAL = threading.local()
OUTGOING = queue.Queue()

AT_IMPORT.set("import")


def twice(task, *args):
    """Run a task twice in one process, and return both results."""
    return [task.apply_async(args, queue="single").get() for _ in range(2)]


def forward_outgoing():
    while True:
        note(*OUTGOING.get())


@signals.worker_init.connect
def set_up_worker(**_):
    SET_UP["model"] = "loaded"
    os.environ["SHOP_WORKER"] = "set"
    AT_WORKER_START.set("worker")


@signals.worker_process_init.connect
def set_up_process(**_):
    SET_UP["pid"] = os.getpid()
    SET_UP["database"] = sqlite3.connect(":memory:")
    SET_UP["loop"] = asyncio.new_event_loop()
    os.environ["SHOP_PROCESS"] = "set"
    AT_PROCESS_START.set("process")
    LOCAL.name = "process"
    threading.Thread(target=forward_outgoing, daemon=True).start()


@shared_task
def read_set_up():
    (answer,) = SET_UP["database"].execute("SELECT 7").fetchone()
    return [SET_UP["model"], SET_UP["pid"] == os.getpid(), answer, LOCAL.name]


@program([["loaded", True, 7, "process"]] * 2)
def objects_from_start_signals():
    return twice(read_set_up)


@shared_task
def read_start_variables():
    return [os.environ.get("SHOP_WORKER"), os.environ.get("SHOP_PROCESS")]


@program([["set", "set"]] * 2)
def environment_from_start_signals():
    return twice(read_start_variables)


@functools.cache
def configure():
    os.environ["SHOP_REGION"] = "eu"


@shared_task
def read_region():
    configure()
    return os.environ.get("SHOP_REGION")


@program(["eu", "eu"])
def environment_from_a_cached_function():
    return twice(read_region)


@shared_task
def read_start_context():
    return [AT_IMPORT.get(), AT_WORKER_START.get(), AT_PROCESS_START.get()]


@program([["import", "worker", "process"]] * 2)
def context_variables_from_the_start():
    return twice(read_start_context)


@shared_task(bind=True)
def read_handler_context(self):
    return BEFORE_TASK.get() == self.request.id


@signals.task_prerun.connect
def bind_task_id(sender, task_id, **_):
    if sender.name == "programs.processes.read_handler_context":
        sender.request.token = BEFORE_TASK.set(task_id)


@signals.task_postrun.connect
def unbind_task_id(sender, **_):
    if sender.name == "programs.processes.read_handler_context":
        BEFORE_TASK.reset(sender.request.token)
        note("processes.context_variable_from_a_handler", BEFORE_TASK.get())


@program([True, True], effects=[None, None])
def context_variable_from_a_handler():
    return twice(read_handler_context)


class ReadingContext(Task):
    def on_success(self, retval, task_id, args, kwargs):
        note(args[0], BEFORE_TASK.get())
        BEFORE_TASK.set(None)


@shared_task(base=ReadingContext)
def set_context_for_hook(log):
    BEFORE_TASK.set("from the task")


@program(effects=["from the task"])
def context_variable_reaches_a_hook(log):
    set_context_for_hook.delay(log)


@shared_task
def use_client_in_context():
    is_new = CLIENT.get() is None
    if is_new:
        CLIENT.set(object())
    return is_new


@program([True, False])
def client_in_a_context_variable():
    return twice(use_client_in_context)


@functools.cache
def set_region():
    REGION.set("eu")


@shared_task
def read_region_from_context():
    set_region()
    return REGION.get()


@program(["eu", "eu"])
def context_variable_from_a_cached_function():
    return twice(read_region_from_context)


@shared_task
def use_client_in_thread_local():
    is_new = not hasattr(LOCAL, "client")
    LOCAL.client = object()
    return is_new


@program([True, False])
def client_in_a_thread_local():
    return twice(use_client_in_thread_local)


class Connected(Task):
    @functools.cached_property
    def sockets(self):
        return socket.socketpair()


@shared_task(bind=True, base=Connected)
def use_sockets(self):
    sending, receiving = self.sockets
    sending.sendall(b"x")
    return receiving.recv(10, socket.MSG_PEEK).decode()


@program(["x", "xx"])
def connection_on_the_task_class():
    return twice(use_sockets)


@functools.cache
def helper_process():
    return subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)


@shared_task
def ask_helper():
    helper_process().stdin.write("ping\n")
    return helper_process().stdout.readline()


@program(["ping\n", "ping\n"])
def subprocess_from_a_cached_function():
    return twice(ask_helper)


@functools.cache
def scratch_file():
    return tempfile.TemporaryFile(dir=FOLDER)


@shared_task
def append_to_scratch_file():
    scratch_file().write(b"x")
    return scratch_file().tell()


@program([1, 2])
def file_from_a_cached_function():
    return twice(append_to_scratch_file)


JOURNAL = (FOLDER / "journal").open("a", buffering=1)


@shared_task
def write_journal(line):
    JOURNAL.write(f"{line}\n")


@program(["0", "1", "2", "3"])
def file_opened_at_import():
    for result in [write_journal.delay(number) for number in range(4)]:
        result.get()
    return sorted(Path(JOURNAL.name).read_text().split())


@shared_task
def run_on_process_loop():
    return SET_UP["loop"].run_until_complete(asyncio.sleep(0, "slept"))


@program(["slept", "slept"])
def event_loop_from_a_start_signal():
    return twice(run_on_process_loop)


@shared_task
def run_new_loop():
    return asyncio.run(asyncio.sleep(0, "slept"))


@program(["slept", "slept"])
def event_loop_for_each_task():
    return twice(run_new_loop)


@functools.cache
def install_loop():
    asyncio.set_event_loop(asyncio.new_event_loop())


@shared_task
def run_on_current_loop():
    install_loop()
    return asyncio.get_event_loop().run_until_complete(asyncio.sleep(0, "slept"))


@program(["slept", "slept"], alone=True)
def current_event_loop_from_a_cached_function():
    return twice(run_on_current_loop)


@shared_task
def queue_for_thread(log):
    OUTGOING.put((log, "forwarded"))


@program(effects=["forwarded"])
def thread_from_a_start_signal(log):
    queue_for_thread.delay(log)


@shared_task
def send_from_threads(log):
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda _: record.delay("sent", log), range(2)))


@program(effects=["sent", "sent"])
def threads_of_a_task_send_calls(log):
    send_from_threads.delay(log)


@shared_task
def run_command():
    environ = {**os.environ, "NAME": "ada"}
    done = subprocess.run(
        "echo $NAME; exit 3", shell=True, env=environ, capture_output=True, text=True, check=False
    )
    return [done.stdout, done.returncode]


@program(["ada\n", 3])
def command():
    return run_command.delay().get()


@shared_task
def fork():
    if not (pid := os.fork()):
        os._exit(5)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@program([5, 5])
def task_forks():
    return twice(fork)


def raise_timeout(*_):
    raise TimeoutError


@functools.cache
def handle_alarms():
    signal.signal(signal.SIGALRM, raise_timeout)


@shared_task
def time_out():
    handle_alarms()
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        time.sleep(3600)
    except TimeoutError:
        return "timed out"


@program(["timed out", "timed out"])
def alarm_handler_from_a_cached_function():
    return twice(time_out)


@functools.cache
def configure_interpreter():
    sys.path.append("/plugins")
    sys.setrecursionlimit(4321)
    warnings.filterwarnings("error", "shop")
    logging.getLogger("shop.audit").setLevel(logging.CRITICAL)


@shared_task
def read_interpreter():
    configure_interpreter()
    is_filtered = any(message and message.pattern == "shop" for _, message, *_ in warnings.filters)
    return [
        "/plugins" in sys.path,
        sys.getrecursionlimit(),
        is_filtered,
        logging.getLogger("shop.audit").level,
    ]


@program([[True, 4321, True, logging.CRITICAL]] * 2)
def interpreter_settings_from_a_cached_function():
    return twice(read_interpreter)


@functools.cache
def set_precision():
    decimal.getcontext().prec = 5


@shared_task
def read_precision():
    set_precision()
    return decimal.getcontext().prec


@program([5, 5])
def decimal_context_from_a_cached_function():
    return twice(read_precision)


@functools.cache
def set_process_attributes():
    os.umask(0o027)
    os.chdir(FOLDER / "programs")
    locale.setlocale(locale.LC_TIME, "C.UTF-8")


@shared_task
def read_process_attributes():
    set_process_attributes()
    mask = os.umask(0o027)
    return [mask == 0o027, Path.cwd().name == "programs", locale.setlocale(locale.LC_TIME) == "C.UTF-8"]


@program([[True, True, True]] * 2)
def umask_directory_and_locale_from_a_cached_function():
    return twice(read_process_attributes)


class Noting(logging.Handler):
    def emit(self, record):
        note(record.log, [record.getMessage(), record.args, current_task.name])


logger = get_task_logger(__name__)
logger.addHandler(Noting())


@shared_task
def write_log(log):
    print("printed")
    logger.warning("%d orders", 3, extra={"log": log})


@program(effects=[["3 orders", [3], "programs.processes.write_log"]])
def handler_of_a_task_logger(log):
    write_log.delay(log)
