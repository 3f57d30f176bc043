"""What Celery's own tests are expected to skip or to fail on each setting, each with its reason."""

from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase

from celery_suite.running import Outcome

#: how what a test says begins when it skips itself -> why it may
SKIPS: Mapping[str, str] = {
    "Requires memcached cache result backend": "It tests a backend that Celeriac does not replace",
    "Broken test": "Celery skips it",
    "Randomly fails": "Celery skips it",
    "half-open cleanup path needs a plaintext TCP redis broker": "It needs Redis as the broker",
}
#: likewise, where results and messages are in a file
SKIPS_ON_SQLITE: Mapping[str, str] = {
    "Requires redis": "It reads the backend's Redis server, or stores its own data there",
    "Requires Redis": "It needs Redis",
    "get_many is the key/value backend poll loop": "It tests Celery's key-value backends",
    "The delay may only occur in the cache backend": "It tests Celery's cache backend",
}


@dataclass(frozen=True)
class Difference:
    """Tests that fail, and why they are right to.

    tests: ids or patterns of ids, in which "[[]" is a bracket. settings: names or patterns of names.
    is_steady: whether they always fail; else they may pass.
    """

    tests: tuple[str, ...]
    settings: tuple[str, ...]
    reason: str
    is_steady: bool = True

    def names(self, setting: str, test: str) -> bool:
        is_here = any(fnmatchcase(setting, each) for each in self.settings)
        return is_here and any(fnmatchcase(test, each) for each in self.tests)


OURS = ("redis-*", "rabbitmq-*", "postgres-*", "sqlite-*")
#: where the results are
ON_REDIS = ("redis-*", "rabbitmq-*", "postgres-*")
ON_SQLITE = ("sqlite-*",)
PROCESSES = ("*-processes",)
ASYNCIO = ("redis-asyncio",)

DIFFERENCES: tuple[Difference, ...] = (
    # What is otherwise by design.
    Difference(
        ("test_inspect.py::test_Inspect::test_active", "test_inspect.py::test_Inspect::test_query_task"),
        OURS,
        "A running task is not yet acknowledged, and `delivery_info` counts its earlier deliveries",
    ),
    Difference(
        ("test_inspect.py::test_Inspect::test_scheduled",),
        OURS,
        "A task with an ETA waits at the broker, not in a worker's memory",
    ),
    Difference(
        ("test_canvas.py::test_chord::test_generator[[]*",),
        ON_REDIS,
        "A group is built completely before it is sent, so that an error in its generator sends none of it",
    ),
    Difference(
        ("test_canvas.py::test_chord::test_reapplying_frozen_chord_dispatches_body_again",),
        ("redis-*", "postgres-*"),
        "A chord's body is sent once per group id, and a frozen chord keeps its id when it is applied again",
    ),
    Difference(
        ("test_canvas.py::test_chord::test_error_propagates_from_chord",),
        ON_REDIS,
        "It passes, although Celery marks it as an expected failure",
    ),
    Difference(
        (
            "test_canvas.py::test_chain::test_chain_of_group_followed_by_empty_groups",
            "test_canvas.py::test_chain::test_chain_skips_empty_groups_before_chord_body",
            "test_canvas.py::test_chain::test_chain_forwards_args_past_leading_empty_steps",
        ),
        OURS,
        "An empty group stays in its chain, and its result is an empty list",
        is_steady=False,
    ),
    Difference(
        (
            "test_canvas.py::test_chain::test_group_results_in_chain",
            "test_canvas.py::test_stamping_mechanism::test_all_tasks_of_canvas_are_stamped",
        ),
        OURS,
        "The result of a group of one is a list, like that of any other group",
        is_steady=False,
    ),
    Difference(
        (
            "test_canvas.py::test_chord::test_link_error_option_runs_on_header_failure[[]*",
            "test_canvas.py::test_chord::test_errbacks_of_group_body_tasks_run_on_header_failure[[]*",
            "test_canvas.py::test_chord::test_errbacks_of_chord_in_group_body_run_on_header_failure[[]*",
        ),
        ON_REDIS,
        "An immutable errback is called once for a failure, and not for each member of the chord's body",
        is_steady=False,
    ),
    # What looks inside.
    Difference(
        ("test_redis_backend.py::test_chord_expires",),
        ON_REDIS,
        "It expects an unfinished chord to expire with its parts. Celeriac keeps it longer",
    ),
    Difference(
        (
            "test_redis_backend.py::test_pubsub_reentrant_cancel_from_finalizer",
            "test_tasks.py::test_task_redis_result_backend::test_asyncresult_*_cancels_subscription",
        ),
        ON_REDIS,
        "It expects a subscription when a task is sent. Celeriac subscribes when a caller waits",
    ),
    Difference(
        ("test_redis_backend.py::test_failure_expires",),
        ON_REDIS,
        "It reads Redis directly, possibly before the worker has written its batch of results",
        is_steady=False,
    ),
    # What an executor is.
    Difference(
        ("test_canvas.py::test_chain::test_chord_soft_timeout_recuperation",),
        ASYNCIO,
        "A synchronous task runs in a thread, which a soft time limit cannot interrupt",
    ),
    Difference(
        ("test_canvas.py::test_chord::test_chord_error_propagation_with_different_body_types[[]*",),
        ON_REDIS,
        "It waits for the error of a header task, and sometimes receives the body's error first",
        is_steady=False,
    ),
    Difference(
        ("test_inspect.py::test_Inspect::test_stats",),
        ASYNCIO,
        "It looks for pool processes, and there are none",
    ),
    Difference(
        (
            "test_canvas.py::test_stamping_mechanism::test_task_received_has_access_to_stamps",
            "test_canvas.py::test_stamping_mechanism::test_linking_stamped_sig",
            "test_canvas.py::test_stamping_mechanism::test_err_linking_stamped_sig",
            "test_tasks.py::test_task_replacement::test_replaced_task_nesting_level_*",
            "test_tasks.py::test_task_replacement::test_replaced_task_nesting_chain",
            "test_tasks.py::test_signal_bound_method_receivers::test_*",
        ),
        PROCESSES,
        "It connects to `task_received` in the main process after forking, and the slots receive the tasks",
    ),
    Difference(
        (
            "test_tasks.py::test_tasks::test_send_task_without_ignore_result_*",
            "test_tasks.py::test_task_redis_result_backend::test_retry_preserves_ignore_result_*",
        ),
        PROCESSES,
        "It reads the main process's list of successful tasks, and each slot has its own",
    ),
    Difference(
        ("test_tasks.py::test_tasks::test_revoked_by_headers_simple_canvas",),
        PROCESSES,
        "It clears the main process's revoked tasks, and a slot sometimes keeps its copy until the next revocation",
        is_steady=False,
    ),
    Difference(
        ("test_tasks.py::test_tasks::test_revoked_by_headers_complex_canvas",),
        PROCESSES,
        "It sends a task right after revoking it. The task sometimes succeeds before its slot has the revocation",
        is_steady=False,
    ),
    Difference(
        ("test_tasks.py::test_trace_log_arguments::test_task_*",),
        PROCESSES,
        "It reads the log of pool processes, which Celery's test worker collects only from `prefork`",
    ),
    # What the tests take for granted.
    Difference(
        (
            "test_canvas.py::test_chord::test_mutable_errback_called_by_chord_from_group_fail_multiple_on_body_*",
        ),
        ("*",),
        "It allows about two seconds for 42 tasks to fail. With their dead letters, a busy machine needs longer",
        is_steady=False,
    ),
    Difference(
        ("test_tasks.py::test_trace_log_arguments::test_task_failed",),
        ("*",),
        "It allows 10 ms between the stored failure and its log line. On a busy machine, stock Celery misses that too",
        is_steady=False,
    ),
    Difference(
        ("test_canvas.py::test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication[[]*",),
        (*ON_SQLITE, "postgres-*"),
        "It sends a `Signal` object as a message property, which only AMQP omits",
    ),
    Difference(
        ("test_worker.py::test_concurrency_auto_sizes_prefork_pool",),
        (*ON_SQLITE, "postgres-*"),
        "It starts a worker without the plan, and stock Celery does not know this broker",
    ),
    Difference(
        ("test_worker.py::test_concurrency_auto_sizes_prefork_pool",),
        ("rabbitmq-*",),
        "It starts a worker without the plan, which declares the quorum queue as a classic one",
    ),
)


def surprises(setting: str, outcome: Outcome) -> dict[str, str]:
    """Give what became of tests otherwise than expected: by id, with what was said."""
    told = {name: f"failed: {said}" for name, said in outcome.failed.items() if not _expected(setting, name)}
    for name, said in outcome.skipped.items():
        known = {**SKIPS, **(SKIPS_ON_SQLITE if setting.startswith("sqlite") else {})}
        if not any(said.startswith(each) for each in known):
            told[name] = f"skipped: {said}"
    for name in outcome.passed - set(outcome.wavering):
        if any(each.is_steady and each.names(setting, name) for each in DIFFERENCES):
            told[name] = "passed, and is listed as a difference: take it off the list"
    return told


def _expected(setting: str, test: str) -> bool:
    return any(each.names(setting, test) for each in DIFFERENCES)
