"""The table of executors agrees with the plan's keys and with the pool classes."""

from typing import get_args

import pytest
from celery.concurrency import get_implementation
from celery.concurrency.base import BasePool

from celeriac.executors.prefork import TaskPool as PreforkPool
from celeriac.plan.executors import EXECUTORS, UNKNOWN_EXECUTOR, executor_of_pool_class
from celeriac.plan.tables.queues import Executor


def test_every_executor_of_a_plan_is_described():
    assert tuple(EXECUTORS) == get_args(Executor)


@pytest.mark.parametrize("name", [name for name, executor in EXECUTORS.items() if not executor.is_green])
def test_pool_class_and_its_subclasses_have_the_capabilities_of_their_executor(name):
    executor = EXECUTORS[name]
    pool_class = get_implementation(executor.pool_class or name)
    assert executor_of_pool_class(type("Custom", (pool_class,), {})) is executor
    assert executor.interrupts == (
        executor.has_processes or pool_class.terminate_job is not BasePool.terminate_job
    )


def test_other_pool_classes():
    assert executor_of_pool_class(PreforkPool) is EXECUTORS["prefork"]
    assert executor_of_pool_class(BasePool) is UNKNOWN_EXECUTOR
