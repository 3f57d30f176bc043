"""Creates an app's flow control."""

from celery import Celery

from celeriac.lazy_names import loaded_names
from celeriac.plan import Plan
lazy from celeriac.app.pending_stores.predecessors import LostDependencyDetector
lazy from celeriac.flow import FlowControl
lazy from celeriac.flow.search import PendingSearch

__dir__ = loaded_names(globals())


def create_flow_control(plan: Plan, app: Celery) -> FlowControl:
    """Return flow control that publishes through an app, and can search that app's pending tasks."""

    def open_search() -> PendingSearch:
        # A process that only sends rarely searches, so it does not import the stores of pending tasks.
        return LostDependencyDetector(app)

    return FlowControl(plan, app=app, open_search=open_search)
