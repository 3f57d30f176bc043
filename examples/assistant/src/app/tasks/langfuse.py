"""Exports each question and answer to Langfuse for evaluation."""

from datetime import UTC, datetime

import celeriac
from app.core.http import http
from app.core.settings import settings


@celeriac.task
def export_trace(trace: str, question: str, answer: str, began: float, ended: float) -> int:
    """Post one exchange to Langfuse's ingestion API and return the number of accepted events.

    `trace` is the chat task's ID, so an exchange that is sent twice produces one trace. `began` and `ended`
    are Unix timestamps in seconds.
    """
    at = datetime.fromtimestamp(began, UTC).isoformat()
    body = {"id": trace, "name": "chat", "input": question, "output": answer, "timestamp": at}
    body["metadata"] = f"{ended - began:.3f} s"
    reply = http.post(
        f"{settings().langfuse_host}/api/public/ingestion",
        auth=settings().langfuse_keys,
        json={"batch": [{"id": trace, "type": "trace-create", "timestamp": at, "body": body}]},
    )
    reply.raise_for_status()
    return len(reply.json()["successes"])
