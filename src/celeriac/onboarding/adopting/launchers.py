"""What to report if the app is an installed package, or if a launcher starts it."""

from collections.abc import Iterator, Sequence

from celeriac.onboarding.adopting.comparison import ConfigDifference
from celeriac.onboarding.adopting.construction import is_editable
from celeriac.onboarding.adopting.discovery import GLOBAL_OPTIONS, CeleryCommandLine
from celeriac.onboarding.adopting.snapshot import AppSnapshot
from celeriac.onboarding.adopting.trial import Edit

NAME_THE_FILE = (
    "delete the plan, and adopt again with --config-file and a Python file that the application loads"
)


def report_skipped_setup(
    snapshot: AppSnapshot, launched: Sequence[CeleryCommandLine], app_path: str | None
) -> Iterator[ConfigDifference]:
    """Report that the setup of each launcher is skipped, unless the `-A` module stands in for it."""
    is_new = app_path is not None and all(line.app != app_path for line in launched)
    if is_new and is_editable(snapshot.named.file):
        return
    for name in dict.fromkeys(line.launcher for line in launched):
        yield ConfigDifference(
            what=f"the setup of {name}",
            before="runs",
            after="does not run",
            fix=f"keep starting the workers with {name}, and not with `celeriac up`",
        )


def report_unplaced_line(
    edit: Edit | None, launched: Sequence[CeleryCommandLine]
) -> Iterator[ConfigDifference]:
    """Report that no file is known from which a launcher would run the line."""
    if launched and edit is not None and edit.file is None:
        yield ConfigDifference(
            what=f"the configuration file of {launched[0].launcher}",
            before="loaded",
            after="unknown",
            fix=NAME_THE_FILE,
        )


def report_unknown_launcher(
    edit: Edit | None, lines: Sequence[CeleryCommandLine]
) -> Iterator[ConfigDifference]:
    """Report an installed application of which neither a command nor a configuration file is known."""
    if not lines and edit is not None and edit.file is None:
        yield ConfigDifference(
            what="the command that starts the installed application's workers",
            before="runs",
            after="unknown",
            fix=f"keep that command, {NAME_THE_FILE}",
        )


def report_unknown_options(lines: Sequence[CeleryCommandLine]) -> Iterator[ConfigDifference]:
    """Report the options of a launcher that are not Celery's. They may select the worker's queues."""
    for line in lines:
        program = line.launcher
        if program is None and line.app is None:
            program = line.wrapper
        flags = [flag for flag in line.global_options if flag not in GLOBAL_OPTIONS]
        # A launcher's flag can have the name of an option for which Celery expects a value.
        flags += [value for value in line.options.values() if value.startswith("-")]
        if program and flags:
            yield ConfigDifference(
                what=f"the options of {program} at {line.at}",
                before=", ".join(flags),
                after="not understood",
                fix="correct the plan's queues and pools by hand, or write Celery's long options, such as --queues",
            )
