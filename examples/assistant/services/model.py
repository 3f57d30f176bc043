"""An OpenAI-compatible API for the model "passages-1", which only quotes sentences from the library."""

import itertools
import os
import time
import uuid
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any

from services.http import Answer, Refused, Request
from services.index import library, words_of

MODEL = "passages-1"
_SENTENCES = 2


def reply_to(question: str) -> str:
    """Return the most relevant sentences of the best-matching passage, in their original order."""
    found = library().search(question)
    if not found:
        return "I have read nothing about that."
    asked = set(words_of(question))
    sentences = found[0][0].sentences

    def telling(number: int) -> float:
        return sum(library().weight(word) for word in asked & set(words_of(sentences[number])))

    chosen = sorted(range(len(sentences)), key=telling, reverse=True)[:_SENTENCES]
    return " ".join(sentences[number] for number in sorted(chosen))


def generate(words: list[str]) -> Iterator[str]:
    """Yield each word as a token, at the pace that MODEL_TOKENS_PER_S sets."""
    pace = float(os.environ.get("MODEL_TOKENS_PER_S") or 0)
    for number, word in enumerate(words):
        time.sleep(1 / pace if pace else 0)
        yield f" {word}" if number else word


def complete(request: Request) -> tuple[HTTPStatus, Any]:
    """Handle POST /chat/completions."""
    if request.body["model"] != MODEL:
        raise Refused(HTTPStatus.NOT_FOUND, f"there is no model {request.body['model']!r}, but {MODEL!r}")
    questions = [each["content"] for each in request.body["messages"] if each["role"] == "user"]
    if not questions:
        raise Refused(HTTPStatus.BAD_REQUEST, "the request has no user message")
    words, prompt = (
        reply_to(questions[-1]).split()[: request.body.get("max_tokens")],
        len(questions[-1].split()),
    )
    usage = {"prompt_tokens": prompt, "completion_tokens": len(words), "total_tokens": prompt + len(words)}
    if request.body.get("stream"):
        chunks = ({"choices": [{"index": 0, "delta": {"content": token}}]} for token in generate(words))
        return HTTPStatus.OK, itertools.chain(chunks, [{"choices": [], "usage": usage}])
    text = "".join(generate(words))
    return HTTPStatus.OK, {
        "id": f"chatcmpl-{uuid.uuid4().hex}",
        "object": "chat.completion",
        "created": int(time.time()),
        "model": MODEL,
        "choices": [{"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": text}}],
        "usage": usage,
    }


def models(_: Request) -> tuple[HTTPStatus, Any]:
    """Handle GET /models."""
    return HTTPStatus.OK, {
        "object": "list",
        "data": [{"id": MODEL, "object": "model", "owned_by": "services"}],
    }


ROUTES: dict[tuple[str, str], Answer] = {
    ("POST", "/v1/chat/completions"): complete,
    ("GET", "/v1/models"): models,
}
