"""Conversion of objects to Helm templates: values become placeholders, which become expressions after serializing."""

import re
from collections.abc import Callable
from typing import Any

from celeriac.deploy.yaml import CommentedValue, YamlMap, dump_all

#: Takes the indentation of a key, and returns the template lines that replace it.
type Block = Callable[[int], str]


class TemplatePlaceholders:
    """The placeholders of one template, and the expressions that they represent."""

    def __init__(self) -> None:
        self._expressions: list[str] = []
        self._blocks: list[Block] = []

    def value_placeholder(self, expression: str) -> str:
        """Return a placeholder for an expression such as `.Values.image | quote`."""
        self._expressions.append(expression)
        return f"XVALUE{len(self._expressions) - 1}X"

    def block_placeholder(self, render_block: Block) -> str:
        """Return a placeholder whose whole line, including the key, is replaced by the output of `render_block`."""
        self._blocks.append(render_block)
        return f"XBLOCK{len(self._blocks) - 1}X"

    def to_helm_template(self, objects: list[YamlMap]) -> str:
        """Serialize objects as YAML, and replace the placeholders with their expressions."""
        # Escape braces that come from the plan, so that Helm does not evaluate them.
        text = dump_all(objects).replace("{{", '{{ "{{" }}')
        text = re.sub(
            r"^( *)[^\n]*: XBLOCK(\d+)X *(#[^\n]*)?$",
            lambda found: self._blocks[int(found[2])](len(found[1])),
            text,
            flags=re.MULTILINE,
        )
        return re.sub(r"XVALUE(\d+)X", lambda found: f"{{{{ {self._expressions[int(found[1])]} }}}}", text)


def conditional_key_template(test: str, key: str, expression: str) -> Block:
    """Return a template block that writes `key: expression` if the Helm condition `test` is true."""

    def render_block(indent: int) -> str:
        return f"{{{{- if {test} }}}}\n{' ' * indent}{key}: {{{{ {expression} }}}}\n{{{{- end }}}}"

    return render_block


def key_unless_empty_template(key: str, expression: str) -> Block:
    """Return a template block that writes `key` with a mapping or list, unless the value is empty."""

    def render_block(indent: int) -> str:
        inside = f"{{{{ toYaml . | indent {indent + 2} }}}}"
        return f"{{{{- with {expression} }}}}\n{' ' * indent}{key}:\n{inside}\n{{{{- end }}}}"

    return render_block


def include_partial_template(key: str, name: str, context: str) -> Block:
    """Return a block that writes a key with the output of the partial `name`."""

    def render_block(indent: int) -> str:
        return f'{" " * indent}{key}:\n{{{{ include "{name}" {context} | trim | indent {indent + 2} }}}}'

    return render_block


def replace_values_recursively(value: Any, replace: Callable[[str, Any], Any]) -> Any:
    """Return a deep copy in which each mapping value is `replace(key, value)`.

    `replace` returns its argument to leave a value unchanged. The copy then descends into that value.
    """
    if isinstance(value, CommentedValue):
        inside = replace_values_recursively(value.value, replace)
        return CommentedValue(inside, value.text)
    if isinstance(value, list | tuple):
        return [replace_values_recursively(item, replace) for item in value]
    if not isinstance(value, dict):
        return value
    out = {}
    for key, item in value.items():
        new = replace(key, item)
        out[key] = replace_values_recursively(item, replace) if new is item else new
    return out
