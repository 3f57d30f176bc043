"""The interactive terminal tutorial.

It runs on a temporary sample project or on the user's own project. Each step explains a feature, demonstrates it
with real workers, and verifies the outcome in the broker and the task history. All processes that the tutorial
starts are stopped when it ends.
"""

from __future__ import annotations

from celeriac.tutorial.processes import exit_on_signals
from celeriac.tutorial.projects import existing_project, sample_project
from celeriac.tutorial.roles import ROLES, TaskCall, TutorialTasks, read_tutorial_tasks
from celeriac.tutorial.screen import EnterPrompt, NoPrompt, Prompt, Screen
from celeriac.tutorial.session import Session
from celeriac.tutorial.tour import STEPS, run_steps, select_steps

__all__ = [
    "ROLES",
    "STEPS",
    "EnterPrompt",
    "NoPrompt",
    "Prompt",
    "Screen",
    "Session",
    "TaskCall",
    "TutorialTasks",
    "existing_project",
    "exit_on_signals",
    "read_tutorial_tasks",
    "run_steps",
    "sample_project",
    "select_steps",
]
