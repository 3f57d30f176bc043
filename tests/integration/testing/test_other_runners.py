"""`unittest` and Django's own runner keep a project's tests away from its servers, without a setting."""

import sys

import pytest
from redis import Redis

PLAN = '[celeriac]\nname = "shop"\nimports = ["shop_tasks"]\n{broker}\n[queues.default]\n'
TASKS = (
    'import celeriac\n\napp = celeriac.create_app()\n\n@app.task(name="shop.mail")\ndef mail():\n    pass\n'
)
TEST = """\
import unittest

import shop_tasks


class SignUp(unittest.TestCase):
    def test_sign_up(self):
        shop_tasks.mail.delay()


if __name__ == "__main__":
    unittest.main()
"""
MANAGE = """\
import sys

from django.conf import settings
from django.core.management import execute_from_command_line

import shop_tasks

settings.configure(INSTALLED_APPS=["celeriac.integrations.django"], SECRET_KEY="test")
execute_from_command_line(sys.argv)
"""
RUNTESTS = """\
import django
from django.conf import settings
from django.test.runner import DiscoverRunner

import shop_tasks

settings.configure(INSTALLED_APPS=["celeriac.integrations.django"], SECRET_KEY="test")
django.setup()
assert DiscoverRunner().run_tests(["test_shop"]) == 0
shop_tasks.mail.delay()
"""
SCRIPT = """\
from unittest import mock

import shop_tasks


def main():
    shop_tasks.mail.delay()


main()
"""


@pytest.fixture
def make_shop(project):
    def make_shop(broker, isolate=""):
        shop = project(plan=PLAN.format(broker=broker), tasks=TASKS, environ={"CELERIAC_ISOLATE": isolate})
        for name, text in {"test_shop.py": TEST, "manage.py": MANAGE, "test_by_hand.py": SCRIPT}.items():
            shop.write(name, text)
        shop.write("runtests.py", RUNTESTS)
        return shop

    return make_shop


@pytest.mark.parametrize(
    ("command", "isolate", "sent"),
    [
        ("-m unittest test_shop", "", 0),
        ("test_shop.py", "", 0),
        ("manage.py test test_shop", "", 0),
        ("manage.py test test_shop", "false", 1),
        ("runtests.py", "", 1),  # The call after the tests.
        ("test_by_hand.py", "", 1),
    ],
)
def test_only_a_test_runner_is_kept_from_the_broker(make_shop, redis_server, command, isolate, sent):
    redis_server.flush()
    done = make_shop(f'broker = "{redis_server.url}"', isolate).run(sys.executable, *command.split())
    assert done.returncode == 0, done.stderr
    with Redis.from_url(redis_server.url) as client:
        assert client.llen("default") == sent


def test_fresh_checkout_is_not_refused_and_stays_clean(make_shop):
    shop = make_shop('[environments.production.celeriac]\nbroker = "redis://127.0.0.1:1/0"')
    done = shop.run(sys.executable, "manage.py", "test", "test_shop")
    assert done.returncode == 0, done.stderr
    assert not (shop.folder / ".celeriac").exists()
