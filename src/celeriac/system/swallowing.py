"""Tells whether suspended code would catch a `CancelledError` and go on. Only its source shows that."""

import ast
import linecache
from functools import lru_cache
from types import FrameType


def ignores_cancellation(frame: FrameType) -> bool:
    """Return whether a frame may be inside `suppress(CancelledError)`, or a `try` block that does the same."""
    blocks = _ignoring_blocks(frame.f_code.co_filename)
    return any(frame.f_lineno in lines for lines in blocks)


@lru_cache(maxsize=256)
def _ignoring_blocks(filename: str) -> list[range]:
    source = "".join(linecache.getlines(filename))
    if "CancelledError" not in source:
        return []
    try:
        tree = ast.parse(source)
    except SyntaxError:  # The file has changed.
        return []
    blocks = []
    for node in ast.walk(tree):
        is_suppressed = isinstance(node, ast.With) and any(map(_suppresses, node.items))
        is_caught = isinstance(node, ast.Try) and _drops(node.handlers)
        if is_suppressed or is_caught:
            body: list[ast.stmt] = vars(node)["body"]
            blocks.append(range(body[0].lineno, (body[-1].end_lineno or 0) + 1))
    return blocks


def _suppresses(item: ast.withitem) -> bool:
    text = ast.unparse(item.context_expr)
    return "suppress(" in text and "CancelledError" in text


def _drops(handlers: list[ast.ExceptHandler]) -> bool:
    for handler in handlers:
        caught = ast.unparse(handler.type) if handler.type else ""
        if "TimeLimit" in caught:
            return False
        if "CancelledError" in caught:
            # Task groups keep the exception under a name, and raise it after their subtasks have ended.
            return handler.name is None and not any(isinstance(node, ast.Raise) for node in ast.walk(handler))
    return False
