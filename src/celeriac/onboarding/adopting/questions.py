"""What a project's files leave open about its workers. `adopt` asks the user instead of guessing."""

from collections.abc import Iterator, Sequence
from itertools import combinations
from pathlib import Path

from celeriac.errors import redacted
from celeriac.onboarding.adopting.advice import Advice, make_advice
from celeriac.onboarding.adopting.discovery import CeleryCommandLine, find_calls_that_start_workers
from celeriac.onboarding.adopting.snapshot import AppSnapshot
from celeriac.onboarding.adopting.writing import PoolDraft, format_option, split_comma_separated_option


def separate_manual_workers(
    lines: Sequence[CeleryCommandLine],
) -> tuple[list[CeleryCommandLine], list[CeleryCommandLine]]:
    """Return the commands that run, and the workers that may be only for development.

    If services start a project's workers, then a script or Makefile that no service runs is usually an alternative to
    them. It counts only if it names queues, and the services name none of those.
    """
    supervised = [line for line in lines if line.is_worker and not line.service.is_manual]
    served = {queue for line in supervised for queue in split_comma_separated_option(line, "queues")}

    def is_alternative(line: CeleryCommandLine) -> bool:
        if not (supervised and line.is_worker and line.service.is_manual):
            return False
        queues = split_comma_separated_option(line, "queues")
        return not queues or not served.isdisjoint(queues)

    alternatives = [line for line in lines if is_alternative(line)]
    return [line for line in lines if line not in alternatives], alternatives


def list_questions(
    folder: Path,
    lines: Sequence[CeleryCommandLine],
    pools: Sequence[PoolDraft],
    *,
    alternatives: Sequence[CeleryCommandLine],
    lookalikes: Sequence[CeleryCommandLine],
) -> list[Advice]:
    """Return the questions about a project's workers.

    Args:
        folder: The project's directory.
        lines: The commands from which the plan was written.
        pools: The plan's pools.
        alternatives: The workers that no service starts.
        lookalikes: The text that looks like a command, outside the fields that `adopt` reads.
    """
    questions = [
        *(
            _ask_if_started(line.kind, line.at, "adopt found no service that runs it")
            for line in alternatives
        ),
        *(
            _ask_if_started(line.kind, line.at, "adopt cannot tell if this text is run")
            for line in lookalikes
        ),
        *(
            _ask_if_started("worker", at, "adopt does not read options from code")
            for at in find_calls_that_start_workers(folder)
        ),
        *_ask_about_shared_queues(lines, pools),
        *_ask_about_queues_without_worker(pools),
        *(question for line in lines for question in _ask_about_variables(line)),
    ]
    return list(dict.fromkeys(questions))


def ask_about_construction(snapshot: AppSnapshot) -> Iterator[Advice]:
    """Ask about the senders, if the app can be constructed without running the file that gets the line."""
    construction = snapshot.construction
    if construction is not None and construction.hidden_at is not None and not snapshot.has_plan:
        yield make_advice(
            "ADOPT-149",
            f"does every sender, such as your web process, get its app from {construction.file}? "
            "The app is constructed here, and a sender that runs only this code does not load the plan.",
            at=construction.hidden_at,
            fix="if not, call celeriac.adopt() on the app here, after it is configured",
        )


def _ask_about_queues_without_worker(pools: Sequence[PoolDraft]) -> Iterator[Advice]:
    for pool in pools:
        if pool.values.get("replicas") == "0":
            yield make_advice(
                "ADOPT-140",
                f"which worker consumes {', '.join(pool.queues)}? None was found, so their pool has no replicas.",
                at=f"[pools.{pool.name}]",
                fix="add the queues to a pool that has workers, and remove this pool",
            )


def _ask_if_started(kind: str, at: str, reason: str) -> Advice:
    table = "a pool for it" if kind == "worker" else "[beat]"
    return make_advice(
        "ADOPT-145",
        f"does your deployment start a {kind} here? {reason}, so the plan has nothing from it.",
        at=at,
        fix=f"if it does, check that the plan has {table}",
    )


def _ask_about_shared_queues(
    lines: Sequence[CeleryCommandLine], pools: Sequence[PoolDraft]
) -> Iterator[Advice]:
    # A supervisor starts everything in its file, but a script can have branches.
    in_scripts = {line.at for line in lines if line.service.is_script}
    for first, second in combinations(pools, 2):
        if first.at == second.at or set(first.queues).isdisjoint(second.queues):
            continue
        is_same_file = first.at.rpartition(":")[0] == second.at.rpartition(":")[0]
        if first.at in in_scripts or not is_same_file:
            yield make_advice(
                "ADOPT-159",
                f'do pools "{first.name}" and "{second.name}" both run? They share a queue, '
                "and `celeriac up` starts both.",
                at=f"{first.at}, {second.at}",
                fix="if you deploy with only one of these commands, remove the other pool",
            )


def _ask_about_variables(line: CeleryCommandLine) -> Iterator[Advice]:
    for file in line.service.missing_files:
        yield make_advice(
            "ADOPT-146",
            f"what does {file} set? The unit reads that file, and the project has no readable one of that name.",
            at=line.at,
            fix="copy it beside the unit, delete the plan, and adopt again",
        )
    if line.is_worker and line.unknown:
        arguments = redacted(", ".join(format_option(name, value) for name, value in line.unknown.items()))
        yield make_advice(
            "ADOPT-148",
            f"what does this worker get for {arguments}? adopt cannot resolve that, and wrote the pool without it.",
            at=line.at,
            fix="correct the pool's queues and options, and write a pool for each way in which the command is run",
        )
    queues = line.options.get("queues", "")
    if "${" in queues:
        yield make_advice(
            "ADOPT-147",
            f"does your deployment set the variable in --queues={queues}? The plan has its default.",
            at=line.at,
            fix="if it does, write a pool for each of its values",
        )
