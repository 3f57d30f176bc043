"""The tutorial steps about queues, workers and chains, and the final check."""

import json
import time

from celeriac.control.fleet.processes import read_supervisor_state
from celeriac.errors import TutorialError
from celeriac.onboarding.tutorial.session import TutorialSession
from celeriac.plan.brokers import capabilities_of
from celeriac.plan.topology import flower_settings_by_process_name


def skip_step_setup(session: TutorialSession) -> None:
    """Skip the setup, for a step that starts with no processes."""


def start_processes_of_skipped_steps(session: TutorialSession) -> None:
    """Start the processes that the skipped steps would have started."""
    already_running = session.processes.names
    started = (
        session.ensure_recorder(),
        session.ensure_worker(session.light_pool),
        session.ensure_worker(session.heavy_pool),
    )
    new = [name for name in dict.fromkeys(started) if name not in already_running]
    if new:
        session.screen.print_text(f"Started for this step: {', '.join(new)}.")


def require_idle_broker(session: TutorialSession) -> None:
    """Check that no other workers or messages would distort the tutorial's counts.

    Raises:
        TutorialError: If `celeriac up` is running, or a queue has workers or messages.
    """
    up = read_supervisor_state(session.plan)
    if up is not None:
        raise TutorialError(
            "TUTOR-007",
            f"`celeriac up` is already running (process {up.pid}), but the tutorial starts its own workers.",
            at=str(session.plan.state_folder),
            fix="stop it while the tutorial runs",
        )
    for queue in session.count_messages_in_queues():
        readers = queue.readers if queue.readers is not None else len(session.app.control.ping(timeout=1.0))
        if readers:
            raise TutorialError(
                "TUTOR-005",
                f"queue {queue.name} has other workers ({readers}), but the tutorial starts its own.",
                at=session.plan.broker,
                fix="stop them while the tutorial runs; `celeriac status` lists them",
            )
        if queue.ready or queue.unacked:
            raise TutorialError(
                "TUTOR-006",
                f"queue {queue.name} has messages ({queue.ready + (queue.unacked or 0)}), "
                "but the tutorial needs it empty.",
                at=session.plan.broker,
                fix="let workers run them, or purge the queue",
            )


def demonstrate_empty_queues(session: TutorialSession) -> None:
    """Show that the queues are empty and have no workers."""
    screen, plan = session.screen, session.plan
    remark = "" if capabilities_of(plan.broker).has_server else ", a file, so no server is needed"
    screen.print_text(
        f"""A queue holds messages until a worker takes them. This project sends to
        {_join_names_with_and(session.queues)}; the
        broker is {plan.broker}{remark}."""
    )
    screen.print_text(
        f"The queues and worker pools are declared in the plan{f', {plan.source.name}' if plan.source else ''}:"
    )
    for name in dict.fromkeys((session.light_pool, session.heavy_pool)):
        screen.print_code(f"[pools.{name}]\nqueues = {json.dumps(plan.pools[name].queues)}")
    screen.print_hint("the waiting and workers columns are both 0.")
    session.prompt.wait("count the queues")
    found = session.count_messages_in_queues()
    screen.print_command("celeriac queues")
    screen.print_queues(found)
    session.print_check_and_raise_if_failed(
        f"{len(found)} queues are empty and have no workers",
        held=all(not queue.ready and not queue.unacked and not queue.readers for queue in found),
    )


def demonstrate_sending_without_workers(session: TutorialSession) -> None:
    """Send one task before any worker is running."""
    screen, light = session.screen, session.roles.light
    screen.print_text("Sending a task adds a message to its queue, and returns the task's id immediately.")
    screen.print_code(f"{light.task.rpartition('.')[2]}.delay({', '.join(map(repr, light.args))})")
    screen.print_hint(f"the message waits in {session.light_queue}, because no worker is running.")
    session.prompt.wait("send it")
    sent = session.send_task(light)
    screen.print_text(f"sent: task id {sent}")
    session.wait_until(
        "the message to be counted", lambda: session.count_messages_in_queue(session.light_queue).ready == 1
    )
    screen.print_queues(session.count_messages_in_queues())
    session.print_check_and_raise_if_failed(
        f"1 message is waiting in {session.light_queue}, and the task has no result yet",
        held=not session.counts.has_succeeded(sent),
        found="it already has a result",
    )


def demonstrate_starting_workers(session: TutorialSession) -> None:
    """Start the recorder and a worker of each pool."""
    screen = session.screen
    screen.print_text("First, start the recorder. It stores task history and dead letters.")
    screen.print_command("celeriac recorder")
    session.prompt.wait("start it")
    session.ensure_recorder()
    screen.print_passed_check(f"the recorder is running (process {session.processes['recorder'].pid})")
    for pool in dict.fromkeys((session.light_pool, session.heavy_pool)):
        _demonstrate_starting_one_worker(session, pool)
    if session.sent:
        session.wait_until("the waiting task to succeed", lambda: session.have_all_succeeded(*session.sent))
        screen.print_passed_check(f"the waiting task, {session.sent[0][:8]}, succeeded")


def _demonstrate_starting_one_worker(session: TutorialSession, pool: str) -> None:
    screen = session.screen
    consumed_queues = session.plan.pools[pool].queues
    screen.print_text(
        f"Next, start a worker of the pool {pool}, which consumes {_join_names_with_and(consumed_queues)}."
    )
    screen.print_command(f"celeriac worker {pool}")
    screen.print_hint("the workers column changes from 0 to 1, and any waiting task runs.")
    session.prompt.wait("start it")
    name = session.ensure_worker(pool)
    tutorial_queues = [queue for queue in session.queues if queue in consumed_queues]
    session.wait_until(
        f"{name} to empty {_join_names_with_and(tutorial_queues)}",
        lambda: all(
            queue.readers != 0 and not queue.ready and not queue.unacked
            for queue in session.counts.count_queues(tuple(tutorial_queues))
        ),
    )
    screen.print_queues(session.count_messages_in_queues())
    screen.print_passed_check(
        f"{name} is running (process {session.processes[name].pid}) and has emptied "
        f"{_join_names_with_and(tutorial_queues)}"
    )


def _join_names_with_and(names: tuple[str, ...] | list[str]) -> str:
    return " and ".join(names) if len(names) < 3 else f"{', '.join(names[:-1])} and {names[-1]}"


def demonstrate_task_chain(session: TutorialSession) -> None:
    """Send one chain, and show which pool ran each task."""
    screen, roles = session.screen, session.roles
    screen.print_text(
        "A chain runs tasks in order, and passes each result to the next task as its first argument."
    )
    heavy, light = roles.heavy, roles.light.task.rpartition(".")[2]
    screen.print_code(f"chain({_format_signature(heavy.task, heavy.args)}, {light}.s()).delay()")
    screen.print_hint(
        f"the heavy task runs in {session.heavy_pool}, and then the light task runs in {session.light_pool}."
    )
    session.prompt.wait("send it")
    started_at = time.monotonic()
    ids = session.send_heavy_then_light_chain()
    session.wait_until("the chain to finish", lambda: session.have_all_succeeded(*ids))
    elapsed_s = time.monotonic() - started_at
    passed = session.app.AsyncResult(ids[0]).result
    screen.print_passed_check(
        f"both tasks succeeded in {elapsed_s:.1f} s; the first returned {str(passed)[:60]}"
    )
    if session.plan.records is None:
        return
    runs = session.wait_until("both runs to be recorded", lambda: _recorded_tasks_and_workers(session, ids))
    screen.print_command_output("celeriac runs", [f"{task}  ran on {worker}" for task, worker in runs])
    session.print_check_and_raise_if_failed(
        "the history shows which worker ran each task",
        held=all(worker for _, worker in runs),
        found=f"recorded: {runs}",
    )


def demonstrate_sending_many_chains(session: TutorialSession) -> None:
    """Send many chains, draw the queues as they move, and count every run."""
    screen, count = session.screen, session.roles.chains
    screen.print_text(
        f"This step sends {count} chains, or {2 * count} tasks. Each light task is sent when its heavy task finishes."
    )
    screen.print_hint(
        f"{session.heavy_queue} fills and drains; {session.light_queue} stays short, because its tasks are quick."
    )
    session.prompt.wait(f"send {count} chains")
    started_at = time.monotonic()
    peak = 0
    chains: list[tuple[str, str]] = []
    with screen.show_live_queues() as display:
        for _ in range(count):
            chains.append(session.send_heavy_then_light_chain())
        unfinished = {task_id for ids in chains for task_id in ids}

        def redraw_queues() -> None:
            nonlocal peak
            counts = session.count_messages_in_queues()
            peak = max(peak, sum(queue.ready for queue in counts))
            display.redraw(counts)

        def has_another_task_finished() -> bool:
            finished = [task_id for task_id in unfinished if session.have_all_succeeded(task_id)]
            unfinished.difference_update(finished)
            return bool(finished)

        # The timeout applies to each task, because slow tasks can take longer than that in total.
        while unfinished:
            session.wait_until("the next task to finish", has_another_task_finished, look=redraw_queues)
        redraw_queues()
    elapsed_s = time.monotonic() - started_at
    screen.print_passed_check(
        f"{2 * count} tasks succeeded in {elapsed_s:.1f} s; the longest backlog was {peak}"
    )
    nonempty_queues = [queue for queue in session.count_messages_in_queues() if queue.ready]
    session.print_check_and_raise_if_failed(
        "the queues are empty again", held=not nonempty_queues, found=f"not empty: {nonempty_queues}"
    )
    if session.plan.records is not None:
        _check_each_task_ran_once(session, [task_id for ids in chains for task_id in ids])


def _check_each_task_ran_once(session: TutorialSession, ids: list[str]) -> None:
    def recorded_attempt_counts() -> list[int]:
        runs = [
            run
            for run in map(session.counts.find_recorded_run, ids)
            if run and run.outcome.state == "succeeded"
        ]
        return [run.outcome.attempts for run in runs] if len(runs) == len(ids) else []

    attempts = session.wait_until(f"{len(ids)} runs to be recorded", recorded_attempt_counts)
    session.print_check_and_raise_if_failed(
        f"the history has {len(attempts)} tasks, and each ran once",
        held=set(attempts) == {1},
        found=f"some ran {max(attempts)} times",
    )


def _recorded_tasks_and_workers(session: TutorialSession, ids: tuple[str, ...]) -> list[tuple[str, str]]:
    runs = [
        run for run in map(session.counts.find_recorded_run, ids) if run and run.outcome.state == "succeeded"
    ]
    if len(runs) < len(ids):
        return []
    return [(str(run.run.description.task), str(run.outcome.worker or "")) for run in runs]


def _format_signature(task: str, args: tuple[object, ...]) -> str:
    return f"{task.rpartition('.')[2]}.s({', '.join(map(repr, args))})"


def show_monitoring_commands(session: TutorialSession) -> None:
    """List the monitoring commands, and check that no task was lost."""
    screen = session.screen
    screen.print_text(
        "In your own project, `celeriac up` runs all processes of the plan in one terminal. In another:"
    )
    for command, shows in (
        ("celeriac status", "running processes, queues and pending tasks"),
        ("celeriac queues", "each queue's backlog, oldest message and dead letters"),
        ("celeriac runs --follow", "tasks as they run"),
        ("celeriac why TASK_ID", "where a task is, and what happened to it"),
        ("celeriac dead list", "tasks that failed permanently, which you can edit and replay"),
    ):
        screen.print_command_hint(command, shows)
    flowers = [
        (name, flower.address) for name, flower in flower_settings_by_process_name(session.plan).items()
    ]
    if flowers:
        for name, address in flowers:
            screen.print_text(f"`celeriac up` also starts {name}: http://{address}")
    else:
        screen.print_text("`celeriac up` also prints the address of the web console.")
    if capabilities_of(session.plan.broker).has_management_api:
        screen.print_text("If RabbitMQ's management plugin is enabled, its web interface is on port 15672.")
    session.prompt.wait("check that no task was lost")
    _check_no_task_was_lost(session)


def _check_no_task_was_lost(session: TutorialSession) -> None:
    sent = list(dict.fromkeys(session.sent))
    ended = (
        session.wait_until(
            "every task to finish",
            lambda: (
                [task_id for task_id in sent if session.counts.has_succeeded(task_id)]
                if _are_queues_empty(session)
                else sent[:0]
            ),
        )
        if sent
        else []
    )
    lost = sorted(set(sent) - set(ended))
    session.print_check_and_raise_if_failed(
        f"{len(sent)} tasks were sent, {len(ended)} succeeded, {len(lost)} were lost",
        held=not lost,
        found=f"missing: {lost}",
    )
    letters = session.unresolved_dead_letters_of_sent_tasks()
    session.print_check_and_raise_if_failed(
        "no dead letters remain, and all queues are empty",
        held=not letters and _are_queues_empty(session),
        found=f"{len(letters)} dead letters remain",
    )


def _are_queues_empty(session: TutorialSession) -> bool:
    return all(not queue.ready and not queue.unacked for queue in session.count_messages_in_queues())
