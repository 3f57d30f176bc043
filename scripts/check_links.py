"""Check that the links between our pages point to existing files and headings. External links are not checked."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LINK = re.compile(r"""\]\(([^)\s]+)(?:\s+"[^"]*")?\)|(?:src|srcset|href)="([^"]+)\"""")
FENCE = re.compile(r"^(```|~~~).*?^\1", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"`[^`\n]*`")
HEADING = re.compile(r"^#{1,6} +(.+?) *$", re.MULTILINE)
ANCHOR = re.compile(r'<a id="([^"]+)">')


def markdown_pages() -> list[Path]:
    """Return the Markdown files in the root, docs/, design/, examples/, benchmarks/ and tests/celery_suite/."""
    folders = ("docs", "design", "examples", "benchmarks", "tests/celery_suite")
    found = [*ROOT.glob("*.md"), *(page for folder in folders for page in (ROOT / folder).rglob("*.md"))]
    return sorted(page for page in found if ".venv" not in page.relative_to(ROOT).parts)


def page_anchors(page: Path) -> set[str]:
    """Return the page's anchors. Those of headings are derived as on GitHub."""
    text = FENCE.sub("", page.read_text())
    names = set(ANCHOR.findall(text))
    for heading in HEADING.findall(text):
        slug = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        while slug in names:
            slug += "-1"
        names.add(slug)
    return names


def local_links(page: Path) -> Iterator[tuple[str, Path, str]]:
    """Yield each relative link on the page, with the path and the anchor that it points to."""
    text = CODE.sub("", FENCE.sub("", page.read_text()))
    for found in LINK.finditer(text):
        link = found[1] or found[2]
        if not re.match(r"[a-z][a-z0-9+.-]*:", link):
            path, _, anchor = link.partition("#")
            yield link, (page.parent / path).resolve() if path else page, anchor


def broken_links_in(page: Path) -> Iterator[str]:
    """Yield a message for each broken link on the page."""
    for link, target, anchor in local_links(page):
        if not target.is_relative_to(ROOT) or not target.exists():
            yield f"{page.relative_to(ROOT)}: {link} does not exist"
        elif anchor and target.suffix == ".md" and anchor not in page_anchors(target):
            yield f"{page.relative_to(ROOT)}: {link}: no heading #{anchor}"


def main() -> int:
    checked = markdown_pages()
    broken = [each for page in checked for each in broken_links_in(page)]
    for each in broken:
        print(each, file=sys.stderr)
    print(f"links: {len(checked)} pages, {len(broken)} broken links")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
