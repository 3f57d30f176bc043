"""Worker commands that are run by an application's own launcher."""

import pytest

from celeriac.errors import AdoptError
from celeriac.onboarding.adopting.discovery import find_app_location, read_deployment
from celeriac.onboarding.adopting.launchers import report_unknown_options

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("prefix", "launcher"),
    [
        ("ExecStart=/opt/shop/bin/django-admin ", "django-admin"),
        ("worker: poetry run django-admin --settings shop ", "django-admin"),
        ("exec python manage.py ", "manage.py"),
        ("python3.11 -m shop ", "shop"),
        ("python -m ", None),
        ("python wait_for_db.py && ", None),
        ("exec gosu app poetry run ", None),
        ("uv run --with flask ", None),
        ("watchmedo auto-restart --pattern=*.py -- ", None),
    ],
)
def test_only_python_programs_that_prepare_the_app_are_launchers(tmp_path, prefix, launcher):
    (tmp_path / "start.sh").write_text(f"{prefix}celery worker -Q mail\n")
    (line,) = read_deployment(tmp_path).commands
    assert (line.launcher, line.options) == (launcher, {"queues": "mail"})


def test_app_that_only_a_launcher_knows_is_refused_with_the_launchers_name(tmp_path):
    (tmp_path / "worker.service").write_text("ExecStart=/opt/bin/django-admin celery worker\n")
    with pytest.raises(AdoptError, match="django-admin sets up the Celery app") as refused:
        find_app_location(tmp_path, None, read_deployment(tmp_path).commands)
    assert (refused.value.code, refused.value.at) == ("ADOPT-008", "worker.service:1")


@pytest.mark.parametrize(
    ("command", "unknown"),
    [
        ("python -m shop celery worker -q mail --team=a", ["-q, --team"]),
        ("python -m shop celery worker -s -q mail", ["-q"]),
        ("/opt/bin/shopctl celery worker -q mail", ["-q"]),
        ("python -m shop celery --workdir /srv worker --queues mail", []),
        ("nice celery -q -A shop worker", []),
    ],
)
def test_options_of_a_launcher_that_celery_lacks_are_differences(tmp_path, command, unknown):
    (tmp_path / "start.sh").write_text(command)
    assert [found.before for found in report_unknown_options(read_deployment(tmp_path).commands)] == unknown
