"""The programs that Celeriac changes on purpose, each with the sentence of the manual that says so."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Difference:
    """What a program returns and does on Celeriac, because of a sentence on a page under docs/."""

    page: str
    sentence: str
    returns: object = None
    effects: list = field(default_factory=list)


_SERIALIZED_AT_THE_CALL = (
    "reference/sending.md",
    "Arguments are serialized at the call, so an invalid one raises before the commit.",
)
_STARTED_WORK_EXPIRES = (
    "reference/endings.md",
    "A retry, a redelivery or a later part of a workflow fails instead, with errbacks and a dead letter.",
)

DIFFERENCES = {
    "canvases.expired_step_stops_a_chain": Difference(
        *_STARTED_WORK_EXPIRES, returns="FAILURE TaskError", effects=["first"]
    ),
    "control.call_revoked_before_it_is_sent": Difference(
        "reference/sending.md",
        "A revocation does not apply to a call that you send afterwards with the same `task_id`",
        returns="SUCCESS str",
        effects=["ran"],
    ),
    "processes.context_variable_from_a_cached_function": Difference(
        "how-to/process-setup.md",
        "context variables that its function has set to plain data",
        returns=["eu", None],
    ),
    "processes.decimal_context_from_a_cached_function": Difference(
        "how-to/process-setup.md", "restores the decimal context", returns=[5, 28]
    ),
    "processes.umask_directory_and_locale_from_a_cached_function": Difference(
        "how-to/process-setup.md",
        "the working directory, the umask",
        returns=[[True, True, True], [False, False, False]],
    ),
    "retries.autoretry_after_the_expiry_does_not_run": Difference(
        *_STARTED_WORK_EXPIRES, returns="FAILURE TaskError"
    ),
    "retries.changed_argument_with_autoretry": Difference(
        "concepts.md", "gets the original arguments, even if the task has modified them", effects=["a"] * 4
    ),
    "retries.rejected_task_is_requeued_many_times": Difference(
        "reference/faults.md",
        "`Reject(requeue=True)` counts as a crash",
        returns="FAILURE Reject",
        effects=["ran"] * 3,
    ),
    "retries.retry_after_the_expiry_does_not_run": Difference(
        *_STARTED_WORK_EXPIRES, returns="FAILURE TaskError"
    ),
    "site.call_on_commit_sends_its_arguments_as_of_the_commit": Difference(
        *_SERIALIZED_AT_THE_CALL, effects=[[1]]
    ),
    "site.time_zone_from_a_cached_function": Difference(
        "how-to/process-setup.md", "Django's language and time zone", returns=["Europe/Berlin", "Asia/Tokyo"]
    ),
    "site.unserializable_call_on_commit_raises_after_the_commit": Difference(
        *_SERIALIZED_AT_THE_CALL, returns=False
    ),
}
