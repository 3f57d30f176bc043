"""Converts documents to vectors for similarity search."""

import re
import zlib
from collections import Counter

import numpy as np
from numpy.typing import NDArray
from sqlalchemy import text as sql

import celeriac
from app.core.rows import rows

DIMENSIONS = 512
Vector = NDArray[np.float32]


@celeriac.task
def embed(document: str, text: str) -> int:
    """Store a document's vector under its name, and return its number of distinct words."""
    words = Counter(words_of(text))
    with rows() as db:
        db.execute(
            sql("""
            INSERT INTO vectors VALUES (:document, :text, :vector)
            ON CONFLICT (document) DO UPDATE SET text = excluded.text, vector = excluded.vector
            """),
            {"document": document, "text": text, "vector": vector_of(words).tobytes()},
        )
    return len(words)


def nearest(text: str, limit: int = 3) -> list[tuple[str, float]]:
    """Return the stored documents most similar to `text`, with their cosine similarity."""
    with rows() as db:
        stored = db.execute(sql("SELECT document, vector FROM vectors")).fetchall()
    wanted = vector_of(Counter(words_of(text)))
    found = [(document, float(np.frombuffer(raw, np.float32) @ wanted)) for document, raw in stored]
    return sorted(found, key=lambda it: -it[1])[:limit]


def vector_of(words: Counter[str]) -> Vector:
    """Hash word counts into a unit vector.

    One hash selects the index and another the sign, so that collisions cancel out on average. Source:
    "Feature Hashing for Large Scale Multitask Learning", Weinberger et al., 2009.
    """
    vector = np.zeros(DIMENSIONS, np.float32)
    for word, count in words.items():
        raw = word.encode()
        sign = 1 if zlib.adler32(raw) & 1 else -1
        vector[zlib.crc32(raw) % DIMENSIONS] += sign * (1 + np.log(count))
    length = float(np.linalg.norm(vector))
    return vector / np.float32(length) if length else vector


def words_of(text: str) -> list[str]:
    """Return the lowercase words of a text that have at least three letters."""
    return re.findall(r"[a-z]{3,}", text.lower())
