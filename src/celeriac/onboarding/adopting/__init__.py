"""Generation of a plan that preserves the behaviour of an existing Celery project.

The app is imported in a subprocess, with the same modules as in a worker. Its settings, queues, tasks, routes and
schedules are then compared with and without the plan.
"""

from celeriac.onboarding.adopting.adoption import AdoptionResult, adopt_project

__all__ = ["AdoptionResult", "adopt_project"]
