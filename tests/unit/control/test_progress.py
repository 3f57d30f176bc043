"""Reading progress from a task's custom state."""

import pytest

from celeriac.control.explaining.progress import Progress, parse_progress


@pytest.mark.parametrize(
    ("state", "told", "progress"),
    [
        ("SUCCESS", {"current": 1, "total": 2}, None),
        ("PROGRESS", {"current": 1, "total": 4}, Progress(said="1 of 4", done=1, of=4)),
        ("PROGRESS", {"done": 1, "of": 0}, Progress(said="done 1, of 0")),
        ("PROGRESS", {"current": "x", "total": None}, Progress(said="current x, total None")),
        ("LOADING", {}, Progress(said="LOADING")),
        ("LOADING", "a\nb", Progress(said=r"LOADING: a\nb")),
        ("LOADING", None, Progress(said="LOADING")),
    ],
)
def test_progress_is_parsed_from_task_state(state, told, progress):
    assert parse_progress(state, told) == progress
