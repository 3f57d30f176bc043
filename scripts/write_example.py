"""Regenerate examples/worker-celery-etl from its template.

Files that the template no longer generates are not deleted, but a test reports them.
"""

from pathlib import Path

from celeriac.onboarding.scaffold.answers import read_copier_answers_file
from celeriac.onboarding.scaffold.files import render_project_files

FOLDER = Path(__file__).resolve().parents[1] / "examples" / "worker-celery-etl"

if __name__ == "__main__":
    answers, _ = read_copier_answers_file(FOLDER)
    for path, text in render_project_files(answers).items():
        target = FOLDER / path
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text)
