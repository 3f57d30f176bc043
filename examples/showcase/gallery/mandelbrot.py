"""Renders the Mandelbrot set as a PNG in pure Python, as a real single-core workload."""

import struct
import zlib
from collections.abc import Iterator
from itertools import pairwise
from math import cos, log2, pi
from random import Random
from typing import NamedTuple

# The size at detail 1. Detail n is n times as wide and as high, and takes n² times the work.
WIDTH, HEIGHT = 64, 48
DETAILS = range(1, 41)
# The number of candidate regions in a scene, and the grid on which each one is sampled.
_CORNERS, _GRID = 16, (12, 9)
# The escape threshold. A large value allows fractional iteration counts, which give smooth colours.
_FAR = 64.0
# The size of the cyclic palette, excluding colour 0, which is for the set itself.
_COLOURS = 255


class View(NamedTuple):
    """A region of the complex plane, given by its centre and width."""

    x: float
    y: float
    width: float

    @property
    def steps(self) -> int:
        """The iteration limit for deciding that a point is in the set. It increases with the zoom."""
        return min(60 + int(30 * log2(max(3.2 / self.width, 1.0))), 300)


def check_detail(detail: int) -> None:
    """Raise ValueError if `detail` is out of range."""
    if detail not in DETAILS:
        raise ValueError(f"detail is {detail}, and must be between {DETAILS[0]} and {DETAILS[-1]}")


def render(scene: View, detail: int, seed: str) -> bytes:
    """Render an interesting region of a scene as a PNG of 64·detail by 48·detail pixels.

    `seed` determines the region and the colours, so the same seed produces the same picture.
    """
    chance = Random(seed)
    corners = [_corner(scene, chance) for _ in range(_CORNERS)]
    view = max(corners, key=_liveliness)
    width, height = WIDTH * detail, HEIGHT * detail
    return _png(width, height, _palette(chance), _rows(view, width, height))


def _corner(scene: View, chance: Random) -> View:
    width = scene.width / chance.uniform(1.0, 6.0)
    room = (scene.width - width) / 2
    x, y = chance.uniform(-room, room), chance.uniform(-room, room) * HEIGHT / WIDTH
    return View(scene.x + x, scene.y + y, width)


def _liveliness(view: View) -> int:
    """Score a region by its contrast between neighbouring points. Points inside the set lower the score."""
    rows = list(_rows(view, *_GRID))
    differing = sum(abs(one - other) > 12 for row in rows for one, other in pairwise(row))
    return differing - sum(row.count(0) for row in rows) // 2


def _rows(view: View, columns: int, lines: int) -> Iterator[bytes]:
    pixel = view.width / columns
    left, top = view.x - pixel * columns / 2, view.y + pixel * lines / 2
    steps = view.steps
    for line in range(lines):
        imaginary = top - line * pixel
        yield bytes(_colour(complex(left + column * pixel, imaginary), steps) for column in range(columns))


def _colour(point: complex, steps: int) -> int:
    """Return 0 for a point in the set, and otherwise a colour based on its escape time."""
    # Skip the main cardioid, whose points would all run to the iteration limit.
    away = (point.real - 0.25) ** 2 + point.imag**2
    if away * (away + point.real - 0.25) <= point.imag**2 / 4:
        return 0
    z = 0j
    for step in range(steps):
        z = z * z + point
        size = z.real * z.real + z.imag * z.imag
        if size > _FAR:
            left_after = step + 2 - log2(log2(size))
            return 1 + int(max(left_after, 0.0) ** 0.5 * 60) % _COLOURS
    return 0


def _palette(chance: Random) -> bytes:
    """Build a palette from phase-shifted red, green and blue waves. The set itself is nearly black."""
    start, apart = chance.random(), chance.choice([-1, 1]) * chance.uniform(0.06, 0.16)
    waves = [start + apart * number for number in chance.sample(range(3), 3)]
    mixed = [
        [int(255 * (0.52 + 0.46 * cos(2 * pi * (colour / _COLOURS + wave)))) for wave in waves]
        for colour in range(_COLOURS)
    ]
    return bytes([10, 9, 18]) + b"".join(map(bytes, mixed))


def _png(width: int, height: int, palette: bytes, rows: Iterator[bytes]) -> bytes:
    """Encode an unfiltered PNG with an 8-bit palette, as specified in https://www.w3.org/TR/png-3/."""
    pixels = b"".join(b"\0" + row for row in rows)
    header = struct.pack(">IIBBBBB", width, height, 8, 3, 0, 0, 0)
    chunks = ((b"IHDR", header), (b"PLTE", palette), (b"IDAT", zlib.compress(pixels)), (b"IEND", b""))
    return b"\x89PNG\r\n\x1a\n" + b"".join(_chunk(kind, content) for kind, content in chunks)


def _chunk(kind: bytes, content: bytes) -> bytes:
    return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", zlib.crc32(kind + content))
