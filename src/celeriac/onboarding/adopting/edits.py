"""Where to add the statement that applies the plan in an application's own processes."""

from pathlib import Path

from celeriac.onboarding.adopting import dagster
from celeriac.onboarding.adopting.construction import Construction, is_editable
from celeriac.onboarding.adopting.snapshot import AppSnapshot
from celeriac.onboarding.adopting.trial import Edit


def choose_edit(snapshot: AppSnapshot, config_file: Path | None, *, is_launched: bool) -> Edit | None:
    """Return the edit for the workers' app, or None if it needs none.

    The edit is where the project constructs the app, because every sender runs that code.
    """
    at_end = choose_edit_at_end_of_file(snapshot, config_file, is_launched=is_launched)
    if at_end is None or config_file is not None or snapshot.construction is None:
        return at_end
    return _edit_at(snapshot.construction)


def choose_edit_at_end_of_file(
    snapshot: AppSnapshot, config_file: Path | None, *, is_launched: bool
) -> Edit | None:
    """Return the best edit that only appends a line to a file, or None if the app needs none."""
    # A launcher does not import the module that stands in for it, and that module would repeat the launcher's setup.
    source = snapshot.origin if is_launched else snapshot.named
    if snapshot.has_plan or source.module.startswith(dagster.APP_PACKAGE_PREFIX):
        return None
    construction = snapshot.construction
    if config_file is None and construction is not None and construction.function is None:
        return _edit_at(construction)
    line = _statement(source.variable)
    if config_file is None and is_editable(source.file):
        return Edit(line, source.file)
    line = f"from {source.module} import {source.variable}; {line}"
    if config_file is not None:
        return Edit(line, str(config_file.absolute()))
    if is_editable(snapshot.django_settings_file):
        return Edit(line, snapshot.django_settings_file)
    return Edit(line)


def choose_edits_of_second_apps(snapshot: AppSnapshot) -> list[Edit]:
    """Return an edit for each other app that owns tasks, if the project constructs it."""
    return [_edit_at(construction) for construction in snapshot.second_apps.values() if construction]


def _edit_at(construction: Construction) -> Edit:
    line = construction.indent + _statement(construction.variable)
    return Edit(line, construction.file, construction.after_line, construction.function)


def _statement(variable: str) -> str:
    return f"import celeriac; celeriac.adopt({variable})"
