"""Answers questions with the model."""

import json
import time
from http import HTTPStatus
from typing import Any

from sqlalchemy import text as sql

import celeriac
from app.core.http import http
from app.core.rows import rows
from app.core.settings import settings
from app.tasks import langfuse

MODEL = "passages-1"
MAX_TOKENS = 200


def estimate_tokens(person: str, question: str) -> int:
    """Return the most that an answer can cost. The plan charges it to the model's quota."""
    return len(question.split()) + MAX_TOKENS


def generate(question: str) -> tuple[str, int]:
    """Pass the model's answer on to the task's stream, and return it with the number of tokens used."""
    request = {
        "model": MODEL,
        "messages": [{"role": "user", "content": question}],
        "max_tokens": MAX_TOKENS,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    text, tokens = "", 0
    with http.stream("POST", f"{settings().model_url}/chat/completions", json=request) as reply:
        if reply.status_code == HTTPStatus.TOO_MANY_REQUESTS:
            raise celeriac.pause_limit(reply.headers.get("Retry-After", 10))
        reply.raise_for_status()
        for line in reply.iter_lines():
            if not line.startswith("data: {"):
                continue
            chunk = json.loads(line.removeprefix("data: "))
            if chunk["choices"] and (token := chunk["choices"][0]["delta"].get("content")):
                celeriac.write_stream(token)
                text += token
            if chunk.get("usage"):
                tokens = chunk["usage"]["total_tokens"]
                celeriac.correct_cost(tokens=tokens)
    return text, tokens


@celeriac.task(bind=True)
def answer(self: Any, person: str, question: str) -> str:
    """Query the model, store its answer, and send a task to export the trace."""
    asked_at = time.time()
    text, tokens = generate(question)
    with rows() as db:
        db.execute(
            sql("""
            INSERT INTO answers VALUES (:id, :person, :question, :answer, :tokens, :asked_at)
            ON CONFLICT (id) DO UPDATE
            SET answer = excluded.answer, tokens = excluded.tokens, asked_at = excluded.asked_at
            """),
            {
                "id": self.request.id,
                "person": person,
                "question": question,
                "answer": text,
                "tokens": tokens,
                "asked_at": asked_at,
            },
        )
    langfuse.export_trace.delay(self.request.id, question, text, asked_at, time.time())
    return text
