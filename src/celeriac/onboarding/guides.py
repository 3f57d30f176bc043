"""The manual's recipes and how-to guides, as `celeriac guide` prints them."""

import re
from pathlib import Path
from typing import NamedTuple

from celeriac.errors import CommandError
from celeriac.plan.report import spelling_suggestion_or_fix

#: The manual's directories that the wheel contains, with their headings in the list of topics.
SECTIONS = {"recipes": "Recipes", "how-to": "How-to guides"}
#: Where the wheel's build puts those directories. A checkout has only the originals.
_PACKAGED_MANUAL = Path(__file__).with_name("manual")

#: A block or span of code, which may contain text that looks like a link, or else a link to another page.
_CODE_OR_LINK = re.compile(
    r"^```.*?^```$|`[^`\n]*`|!?\[(?P<text>(?:`[^`\n]*`|[^][`\n])*)\]\((?![a-z]+:)(?P<page>[^)#\s]*)[^)\s]*\)",
    re.MULTILINE | re.DOTALL,
)
_COMMENT_LINE = re.compile(r"^<!--.*-->\n", re.MULTILINE)


class Guide(NamedTuple):
    """One page of the manual. Its topic is the name of its file."""

    path: Path

    @property
    def topic(self) -> str:
        """The name that `celeriac guide` takes."""
        return self.path.stem

    @property
    def section(self) -> str:
        """The heading under which the page is listed."""
        return SECTIONS[self.path.parent.name]

    def read_title(self) -> str:
        """Return the page's first heading."""
        return self.path.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


def list_guides() -> list[Guide]:
    """Return the recipes, and then the how-to guides."""
    manual = _PACKAGED_MANUAL if _PACKAGED_MANUAL.is_dir() else Path(__file__).resolve().parents[3] / "docs"
    return [Guide(path) for section in SECTIONS for path in sorted((manual / section).glob("*.md"))]


def read_guide(topic: str) -> str:
    """Return a page as Markdown, in which each link to another guide is the command that prints it.

    Raises:
        CommandError: If there is no such topic (UP-031).
    """
    guides = {guide.topic: guide for guide in list_guides()}
    if topic not in guides:
        raise CommandError(
            "UP-031",
            f'there is no guide named "{topic}"',
            at="TOPIC",
            fix=spelling_suggestion_or_fix(topic, guides, "list the topics with `celeriac guide`"),
        )
    path = guides[topic].path
    topics_by_path = {guide.path.resolve(): guide.topic for guide in guides.values()}

    def replace_link(found: re.Match[str]) -> str:
        if found["text"] is None:
            return found[0]
        linked_topic = topics_by_path.get((path.parent / found["page"]).resolve())
        if linked_topic is None:
            return found["text"]
        return f"{found['text']} (`celeriac guide {linked_topic}`)"

    text = _COMMENT_LINE.sub("", path.read_text(encoding="utf-8"))
    return _CODE_OR_LINK.sub(replace_link, text)
