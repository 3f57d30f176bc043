"""Helm's templates as plain manifests. Their values are not known, so each becomes a variable."""

import re
from pathlib import Path

_ACTION = re.compile(r"\{\{.*?\}\}", re.DOTALL)
_BLOCK = re.compile(r"\{\{-?\s*(if|with|range|define|block|else|end)\b")
_COMMAND_KEY = re.compile(r"([\s-]*)(?:command|args):")
_VARIABLE = "${HELM_VALUE}"


def is_template(path: Path, text: str) -> bool:
    """Return whether a file is a template of a chart."""
    return "templates" in path.parts and "{{" in text


def to_manifest(template: str) -> str:
    """Return a template without its actions, and with the same line numbers.

    The result is empty if a loop repeats a command, or if an action can add lines to a command or remove them.
    """
    lines = []
    open_blocks: list[str] = []
    command_indent: int | None = None
    follows_action = False
    for written in _ACTION.sub(_put_on_one_line, template).splitlines():
        keywords = _BLOCK.findall(written)
        _track_blocks(open_blocks, keywords)
        if written.strip() and not _ACTION.sub("", written).strip():
            if command_indent is not None and not keywords:
                return ""
            follows_action = True
            lines.append("")
            continue
        if key := _COMMAND_KEY.match(written):
            if "range" in open_blocks:
                return ""
            command_indent = len(key[1])
            follows_action = False
        elif command_indent is not None and _is_beyond_value(written, command_indent):
            command_indent = None
        if command_indent is not None and written.strip() and (follows_action or keywords):
            return ""
        lines.append(_ACTION.sub(_VARIABLE, written))
    return "\n".join(lines)


def _put_on_one_line(action: re.Match[str]) -> str:
    return action[0].replace("\n", " ") + "\n" * action[0].count("\n")


def _track_blocks(open_blocks: list[str], keywords: list[str]) -> None:
    for keyword in keywords:
        if keyword == "end":
            del open_blocks[-1:]
        elif keyword != "else":
            open_blocks.append(keyword)


def _is_beyond_value(line: str, key_indent: int) -> bool:
    """Return whether a line ends the value of a key. The items of a list may be as far left as its key."""
    content = line.lstrip()
    if not content or content.startswith("#"):
        return False
    indent = len(line) - len(content)
    return indent < key_indent or (indent == key_indent and not content.startswith("-"))
