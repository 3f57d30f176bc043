"""Answers questions with the model."""

from __future__ import annotations

import time
from typing import Any

from sqlalchemy import text as sql

import celeriac
from app.core.http import http
from app.core.rows import rows
from app.core.settings import settings
from app.tasks import langfuse

MODEL = "passages-1"


@celeriac.task(bind=True)
def answer(self: Any, person: str, question: str) -> str:
    """Query the model, store its answer, and send a task to export the trace."""
    asked_at = time.time()
    reply = http.post(
        f"{settings().model_url}/chat/completions",
        json={"model": MODEL, "messages": [{"role": "user", "content": question}]},
    )
    reply.raise_for_status()
    completion = reply.json()
    text: str = completion["choices"][0]["message"]["content"]
    tokens: int = completion["usage"]["total_tokens"]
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
