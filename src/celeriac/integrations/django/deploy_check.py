"""The part of `manage.py check --deploy` that reports what would refuse the site's sends and workers."""

from django.core.checks import CheckMessage

from celeriac.errors import CeleriacError
from celeriac.integrations.django.project import error_to_django_check_message, project_app
from celeriac.lazy_names import loaded_names
from celeriac.runtime import configured_plan
lazy from celeriac.app.checks.forecast import forecast_from_plan, forecast_from_servers

__dir__ = loaded_names(globals())


def run_deploy_check(**_: object) -> list[CheckMessage]:
    """Return the refusals as check messages, as far as the plan's servers respond."""
    try:
        app = project_app()
        plan = configured_plan(app)
    except CeleriacError:  # The plan's own check reports this.
        return []
    app.loader.import_default_modules()
    problems = [*forecast_from_plan(plan, app), *forecast_from_servers(plan)]
    return [error_to_django_check_message(problem) for problem in problems]
