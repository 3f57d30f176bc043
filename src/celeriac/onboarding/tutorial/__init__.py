"""The interactive terminal tutorial.

It runs on a temporary sample project or on the user's own project. Each step explains a feature, demonstrates it
with real workers, and verifies the outcome in the broker and the task history. All processes that the tutorial
starts are stopped when it ends.
"""

from celeriac.onboarding.tutorial.processes import install_exit_signal_handlers
from celeriac.onboarding.tutorial.projects import existing_project_session, sample_project_session
from celeriac.onboarding.tutorial.roles import ROLES, TaskCall, parse_tutorial_task_settings
from celeriac.onboarding.tutorial.screen import EnterPrompt, NonInteractivePrompt, TutorialScreen
from celeriac.onboarding.tutorial.tour import STEPS, run_steps, select_steps

__all__ = [
    "ROLES",
    "STEPS",
    "EnterPrompt",
    "NonInteractivePrompt",
    "TaskCall",
    "TutorialScreen",
    "existing_project_session",
    "install_exit_signal_handlers",
    "parse_tutorial_task_settings",
    "run_steps",
    "sample_project_session",
    "select_steps",
]
