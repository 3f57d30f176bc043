"""An inverted index of the library's passages, with BM25 ranking."""

import math
import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import cache
from pathlib import Path

LIBRARY = Path(__file__).parent / "library.txt"
# Stop words, which are not indexed.
_STOP = frozenset(
    """
    about and are but can does for from had has have how its make made most not of on one out than that the them
    they this was what when where which who why with you your
    """.split()  # noqa: SIM905 - a list of them would be a page long
)
# The usual BM25 parameters for term frequency saturation and length normalization.
_K, _B = 1.5, 0.75


@dataclass(frozen=True)
class Passage:
    """A short text with a title."""

    title: str
    text: str

    @property
    def slug(self) -> str:
        """The title in a form suitable for URLs."""
        return self.title.lower().replace(" ", "-")

    @property
    def sentences(self) -> list[str]:
        return re.split(r"(?<=[.?!]) ", self.text)


class Index:
    def __init__(self, passages: list[Passage]) -> None:
        self.passages = passages
        self._words: dict[str, dict[int, int]] = defaultdict(dict)
        self._lengths: list[int] = []
        for number, passage in enumerate(passages):
            words = words_of(f"{passage.title} {passage.title} {passage.text}")
            self._lengths.append(len(words))
            for word, count in Counter(words).items():
                self._words[word][number] = count
        self._mean = sum(self._lengths) / len(self._lengths)

    def search(self, query: str) -> list[tuple[Passage, float]]:
        """Return the passages that share a word with `query` and their scores, best match first.

        Source: Okapi BM25, as in Robertson and Zaragoza, "The Probabilistic Relevance Framework", 2009.
        """
        scores: defaultdict[int, float] = defaultdict(float)
        for word in set(words_of(query)):
            for number, count in self._words.get(word, {}).items():
                held_back = _K * (1 - _B + _B * self._lengths[number] / self._mean)
                scores[number] += self.weight(word) * count * (_K + 1) / (count + held_back)
        return [
            (self.passages[number], score) for number, score in sorted(scores.items(), key=lambda it: -it[1])
        ]

    def weight(self, word: str) -> float:
        """Return a word's inverse document frequency, or 0 for an unknown word."""
        having = len(self._words.get(word, ()))
        return math.log(1 + (len(self.passages) - having + 0.5) / (having + 0.5)) if having else 0.0


def words_of(text: str) -> list[str]:
    """Split text into lowercase words, removing stop words and a plural "s"."""
    found = re.findall(r"[a-z]{3,}", text.lower())
    return [word.removesuffix("s") if len(word) > 4 else word for word in found if word not in _STOP]


@cache
def library() -> Index:
    """Return the index of library.txt."""
    parts = LIBRARY.read_text().split("# ")[1:]
    return Index([Passage(*(each.strip() for each in part.split("\n", 1))) for part in parts])
