"""Share a model's budgets between chats and bulk work."""

from fastapi import APIRouter

import celeriac
from service.stand_ins import http

router = APIRouter()
MAX_TOKENS = 500


def estimate_tokens(prompt: str) -> int:
    return len(prompt) // 3 + MAX_TOKENS


def complete(prompt: str) -> str:
    response = http.post("https://model.test/", json={"prompt": prompt, "max_tokens": MAX_TOKENS})
    if response.status_code == 429:
        raise celeriac.pause_limit(response.headers.get("Retry-After", 30))
    reply = response.raise_for_status().json()
    celeriac.correct_cost(tokens=reply["tokens"])
    return reply["text"]


@celeriac.task
def chat(prompt: str) -> str:
    return complete(prompt)


@celeriac.task
def summarize(prompt: str) -> str:
    return complete(prompt)


@router.post("/chat")
async def ask(prompt: str) -> str:
    result = await chat.aapply_async((prompt,), expires=60)
    return await result.aget(timeout=60)
