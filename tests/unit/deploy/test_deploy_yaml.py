"""YAML with comments: read back alike by readers of both versions, with its notes where they belong."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from ruamel.yaml import YAML

from celeriac.deploy.yaml import AnchoredMapping, CommentedValue, dump, dump_all, strip_comments_and_anchors

#: any text, and more often what YAML has a use for
TEXTS = st.text(st.characters(exclude_categories=("Cs",)), max_size=30) | st.text(
    "ab 0123.-:+eEx#'\"{}[]%&*!|>?~=<,\\\n\t", max_size=12
)
LEAVES = TEXTS | st.integers() | st.booleans() | st.none()
TREES = st.recursive(
    LEAVES, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXTS, inner, max_size=4)
)


def read(text: str, version: str) -> Any:
    reader = YAML(typ="safe", pure=True)
    reader.version = version
    return reader.load(text)


@pytest.mark.parametrize("version", ["1.1", "1.2"])
@pytest.mark.parametrize(
    "text",
    [
        "yes",
        "no",
        "on",
        "off",
        "y",
        "~",
        "null",
        "1:30",
        "0x1F",
        "017",
        "1e3",
        "2026-11-21",
        ".5",
        "- a",
        "a: b",
        "#",
        "",
        " a ",
        "=",
        "<<",
        "---",
        "1_000",
        "0o17",
        "1:30:00.5",
        "+.inf",
        "-",
        "--",
        "?",
        "a?",
        "a:",
        "a #b",
        "a\n",
        "a\n\n",
        "\n a\nb",
        "a\n  \nb ",
        "\n",
        "a\r\nb",
        "\x85\u2028\ufeff\x1b[31m",
    ],
)
def test_strings_stay_strings(text, version):
    assert read(dump({"a": text, "b": [text]}), version) == {"a": text, "b": [text]}


@settings(deadline=None, max_examples=50)
@given(tree=st.dictionaries(st.text("abc", min_size=1, max_size=3), TREES, max_size=4))
@pytest.mark.slow
def test_yaml_round_trips(tree):
    for version in ("1.1", "1.2"):
        assert read(dump(tree), version) == tree


def test_comments_follow_scalars_and_precede_mappings():
    written = dump(
        {
            "a": CommentedValue(1, "one"),
            "b": CommentedValue({"c": {"d": CommentedValue([1, 2], "two")}}, "three"),
        },
        head="top\n\nmore",
    )
    assert written == "# top\n#\n# more\na: 1 # one\n# three\nb:\n  c:\n    d: [1, 2] # two\n"


def test_comment_in_a_list_of_mappings_is_indented():
    written = dump({"a": [{"m": 1, "t": CommentedValue({"k": 2}, "why")}]})
    assert written == "a:\n  - m: 1\n    # why\n    t:\n      k: 2\n"


def test_comment_with_untrusted_text_stays_a_comment():
    text = "why\nevil: true\r\u2028more: 1"
    tree = {
        "a": CommentedValue(1, text),
        "b": CommentedValue({"c": 2}, text),
        "d": [CommentedValue({"e": 3}, text)],
    }
    assert read(dump(tree), "1.1") == read(dump(tree), "1.2") == strip_comments_and_anchors(tree)


def test_shared_mapping_uses_an_anchor_and_aliases():
    table = AnchoredMapping("env", {"K": "v"})
    assert dump({"x": table, "w": {"z": table}}) == "x: &env\n  K: v\nw:\n  z: *env\n"


def test_comment_of_an_anchored_mapping_precedes_it():
    assert (
        dump({"x": CommentedValue(AnchoredMapping("env", {"K": "v"}), "why")}) == "# why\nx: &env\n  K: v\n"
    )


def test_several_documents_are_parted():
    assert dump_all([{"a": 1}, {"b": 2}]) == "a: 1\n---\nb: 2\n"


def test_stripped_value_equals_the_parsed_yaml():
    tree = {
        "a": CommentedValue([CommentedValue(1, "x")], "y"),
        "b": AnchoredMapping("s", {"c": CommentedValue("d", "z")}),
    }
    assert strip_comments_and_anchors(tree) == {"a": [1], "b": {"c": "d"}} == read(dump(tree), "1.2")
