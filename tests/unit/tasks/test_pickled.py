"""Arguments that are any Python object: for tasks that the plan names, and for nobody else."""

from __future__ import annotations

import pickle
from base64 import b64encode
from datetime import date
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest
from kombu.exceptions import EncodeError

from celeriac import Policy, create_app
from celeriac.plan import Plan
from celeriac.testing.harness import bench

HALF = Fraction(1, 2)


@pytest.fixture
def app(tmp_path: Any) -> Any:
    made = create_app(Plan(folder=tmp_path, tasks={"shop.fit": Policy(pickle=True)}))

    @made.task(name="shop.fit", shared=False, bind=True, max_retries=1)
    def fit(self: Any, model: Any, *, since: date) -> str:
        if self.request.retries == 0:
            raise self.retry(countdown=0)
        return f"{model + HALF} {since.year}"

    @made.task(name="shop.plain", shared=False)
    def plain(what: Any) -> str:
        return type(what).__name__

    return made


def test_a_named_task_gets_the_objects_that_it_was_sent_also_when_it_is_retried(
    app: Any, tmp_path: Path
) -> None:
    with bench(app, tmp_path, "worker"):
        assert app.tasks["shop.fit"].delay(HALF, since=date(2026, 1, 2)).get(timeout=60) == "1 2026"


def test_another_task_neither_takes_objects_nor_reads_a_pickle(app: Any, tmp_path: Path) -> None:
    with bench(app, tmp_path, "worker"):
        with pytest.raises(EncodeError):
            app.tasks["shop.plain"].delay(object())
        forged = {"celeriac-pickle": b64encode(pickle.dumps(((HALF,), {}))).decode()}
        assert app.tasks["shop.plain"].delay(forged).get(timeout=60) == "dict"
