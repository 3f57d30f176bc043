"""Fork safety. Each scenario runs in a new interpreter, because the test runner has threads of its own."""

import subprocess
import sys
from textwrap import dedent

import pytest

PRELUDE = """
import ctypes, os, signal, threading, time
from celeriac.system import forks
from celeriac.system.loops import BackgroundLoop, describe_dead_or_stalled_loops

fork_without_hooks = ctypes.PyDLL(None).fork
entered = threading.Event()

def holds_in_child(condition, fork=os.fork):
    if (pid := fork()) == 0:
        signal.alarm(30)
        os._exit(0 if condition() else 1)
    return os.waitpid(pid, 0)[1] == 0
"""


@pytest.fixture
def run(tmp_path):
    def run(script):
        result = subprocess.run(
            [sys.executable, "-c", PRELUDE + dedent(script)],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=90,
            check=False,
        )
        assert result.returncode == 0, result.stderr

    return run


@pytest.mark.parametrize("fork", ["os.fork", "fork_without_hooks"])
def test_child_creates_its_own_value_and_does_not_finalize_the_parents(run, fork):
    run(f"""
        closed = []
        class Connection:
            def __init__(self): self.pid = os.getpid()
            def __del__(self): closed.append(self.pid)
        local = forks.ProcessLocal(Connection)
        assert local.get() is local.get()
        assert holds_in_child(lambda: local.get().pid == os.getpid() and not closed, {fork})
        assert holds_in_child(lambda: local.pop() is None, {fork})
    """)


def test_fork_waits_for_the_iteration_and_child_can_restart_the_loop(run):
    run("""
        forks.ITERATION_TIMEOUT_S = 60
        lock = threading.Lock()
        def step():
            with lock:
                entered.set()
                time.sleep(0.1)
        def restart():
            assert not lock.locked() and not loop.is_running and not describe_dead_or_stalled_loops()
            entered.clear()
            loop.start()
            return entered.wait()
        loop = BackgroundLoop("busy", step, 0)
        loop.start()
        entered.wait()
        assert holds_in_child(restart)
    """)


def test_fork_waits_for_a_slow_import_but_not_for_an_unresponsive_server(run, tmp_path):
    (tmp_path / "driver.py").write_text(
        "import __main__, time\n__main__.entered.set()\ntime.sleep(0.3)\nLOADED = True\n"
    )
    run("""
        forks.ITERATION_TIMEOUT_S, forks.FORK_TIMEOUT_S = 0.01, 3600
        def step():
            import driver
            threading.Event().wait()
        BackgroundLoop("slow", step, 1).start()
        entered.wait()
        assert holds_in_child(lambda: __import__("driver").LOADED)
    """)


def test_waiting_fork_does_not_deadlock_threads_that_depend_on_each_other(run):
    run("""
        forks.FORK_TIMEOUT_S = 3600
        finished = threading.Event()
        def inner():
            with forks.no_fork:
                finished.set()
        def outer():
            with forks.no_fork:
                entered.set()
                while not forks._process.barrier.forking:
                    time.sleep(0.01)
                threading.Thread(target=inner).start()
                finished.wait()
        threading.Thread(target=outer).start()
        entered.wait()
        assert holds_in_child(finished.is_set)
    """)


def test_fork_waits_for_an_import_in_any_daemon_thread(run, tmp_path):
    (tmp_path / "driver.py").write_text(
        "import __main__, time\n__main__.entered.set()\ntime.sleep(0.3)\nLOADED = True\n"
    )
    run("""
        threading.Thread(target=__import__, args=["driver"], daemon=True).start()
        entered.wait()
        assert holds_in_child(lambda: __import__("driver").LOADED)
    """)


def test_looking_for_imports_survives_finalizers_that_release_the_gil(run):
    run("""
        import gc, random

        class Garbage:
            def __init__(self):
                self.cycle = self
            def __del__(self):
                if threading.current_thread() is threading.main_thread():
                    time.sleep(0.001)
                Garbage()

        def narrow(depth):
            return random.choice((narrow, wide))(depth - 1) if depth else time.sleep(0.0001)
        def wide(depth, one=1, two=2, three=3):
            return narrow(depth)
        def change_stack():
            while True:
                narrow(random.randrange(100))

        random.seed(1)
        threading.Thread(target=change_stack, daemon=True).start()
        Garbage()
        gc.set_threshold(10)
        for _ in range(200):
            assert forks._process.barrier.can_fork(time.monotonic()) and gc.isenabled()
        os._exit(0)
    """)


def test_engine_lends_a_new_connection_after_a_fork_without_hooks(run):
    run("""
        from pathlib import Path
        from celeriac.connections.sql import open_engine
        engine = open_engine("sqlite:///state.db", Path())
        def lent():
            with engine.connect() as connection:
                return connection.connection.dbapi_connection
        parents = lent()
        assert holds_in_child(lambda: lent() is not parents, fork_without_hooks)
        assert lent() is parents
    """)


GREENLETS = """
def exclude_each_other(get_lock):
    import gevent
    inside = []
    def hold():
        with get_lock():
            inside.append(None)
            gevent.sleep(0.01)
            return len(inside), inside.pop()
    return [job.value[0] for job in gevent.joinall([gevent.spawn(hold) for _ in range(3)])] == [1, 1, 1]

def patch():
    from gevent import monkey
    monkey.patch_all()
    signal.alarm(30)
"""


@pytest.mark.slow
def test_locks_are_replaced_if_gevent_patches_a_child_before_their_first_use(run):
    pytest.importorskip("gevent")
    script = """
        class Owner:
            def reset(self):
                self.lock = threading.Lock()
            def get_lock(self):
                forks.reset_if_forked()
                return self.lock
        owner = Owner()
        forks.reset_after_fork(owner, Owner.reset)
        assert holds_in_child(lambda: patch() or exclude_each_other(owner.get_lock))
        """
    run(GREENLETS + dedent(script))


def test_patch_keeps_state_that_a_child_is_using_but_replaces_its_locks(run):
    pytest.importorskip("gevent")
    script = """
        state, lock = forks.ProcessLocal(list), forks.ProcessLocal(threading.Lock)
        def use_then_patch():
            with lock.get():
                state.get().append("in use")
            patch()
            return state.get() == ["in use"] and exclude_each_other(lock.get)
        assert holds_in_child(use_then_patch)
        """
    run(GREENLETS + dedent(script))
