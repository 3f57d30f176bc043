"""The part of `manage.py check --deploy` that reports what would refuse the site's sends and workers."""

from django.core.checks import CheckMessage, Info

from celeriac.errors import CeleriacError
from celeriac.integrations.django.project import error_to_django_check_message, project_app
from celeriac.lazy_names import loaded_names
from celeriac.runtime import configured_plan
lazy from celeriac.app.checks.forecast import forecast_from_plan, forecast_from_servers
lazy from celeriac.app.deployment.unanswered import collecting_unanswered, describe_unanswered

__dir__ = loaded_names(globals())


def run_deploy_check(**_: object) -> list[CheckMessage]:
    """Return the refusals as check messages, and name the servers that could not be asked."""
    try:
        app = project_app()
        plan = configured_plan(app)
    except CeleriacError:  # The plan's own check reports this.
        return []
    app.loader.import_default_modules()
    with collecting_unanswered() as unanswered:
        problems = [*forecast_from_plan(plan, app), *forecast_from_servers(plan)]
    messages = [error_to_django_check_message(problem) for problem in problems]
    if unanswered:
        messages.append(Info(f"Not checked: {describe_unanswered(unanswered)}."))
    return messages
