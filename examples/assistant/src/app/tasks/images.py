"""Renders a sentence as an image card."""

import colorsys
import hashlib
import textwrap

from PIL import Image, ImageDraw, ImageFont

import celeriac
from app.core.settings import settings

SIZE = (1200, 630)  # the size of link previews on social networks
_MARGIN = 80


@celeriac.task
def render_card(text: str) -> str:
    """Draw `text` on a background whose colour is derived from it, and return the PNG's path."""
    digest = hashlib.sha256(text.encode()).hexdigest()
    card = ground(hue=int(digest[:4], 16) / 0xFFFF)
    font = ImageFont.load_default(size=56)
    ImageDraw.Draw(card).multiline_text(
        (_MARGIN, SIZE[1] // 2), "\n".join(textwrap.wrap(text, 36)), font=font, fill="white", anchor="lm"
    )
    path = settings().folder("images") / f"{digest[:16]}.png"
    draft = path.with_suffix(".draft")
    card.save(draft, "PNG", optimize=True)
    draft.replace(path)  # atomic, so readers never see a partial image
    return str(path)


def ground(hue: float) -> Image.Image:
    """Return a gradient that darkens from top to bottom. `hue` is between 0 and 1."""
    column = Image.new("RGB", (1, SIZE[1]))
    for y in range(SIZE[1]):
        red, green, blue = colorsys.hsv_to_rgb(hue, 0.6, 0.75 - 0.45 * y / SIZE[1])
        column.putpixel((0, y), (int(red * 255), int(green * 255), int(blue * 255)))
    return column.resize(SIZE)
