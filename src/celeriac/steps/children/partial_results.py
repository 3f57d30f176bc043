"""The stored result of a `call` that returns its children's exceptions beside their values."""

from collections.abc import Mapping

from celeriac.flow.waits.values import StoredValue, ValueCodec
from celeriac.steps.children.canvas import Layout, map_layout, positions_in
from celeriac.steps.journals.stored_errors import encode_failure, rebuild_failure


def encode_partial_result(
    codec: ValueCodec,
    name: str,
    layout: Layout,
    values: Mapping[int, object],
    errors: Mapping[int, BaseException],
) -> StoredValue:
    """Serialize the result of a call. Each position of its layout has either a value or an error."""
    # Many children fail in the same way, and the names of their classes would take up most of the space.
    classes: list[list[str]] = []
    failures = []
    for position, error in errors.items():
        described = codec.decode(encode_failure(codec, error, name), name)
        if (kind := described.pop("classes")) not in classes:
            classes.append(kind)
        details = {part: content for part, content in described.items() if content or part == "args"}
        failures.append([position, classes.index(kind), details])
    ordered = [values.get(position) for position in positions_in(layout)]
    return codec.encode([layout, ordered, classes, failures], name)


def decode_partial_result(codec: ValueCodec, name: str, stored: StoredValue) -> object:
    """Return the result of a call, with an exception in the place of each child that has not succeeded."""
    layout, ordered, classes, failures = codec.decode(stored, name)
    outcomes = dict(zip(positions_in(layout), ordered, strict=True))
    for position, kind, details in failures:
        outcomes[position] = rebuild_failure({"classes": classes[kind], **details})
    return map_layout(layout, outcomes.__getitem__)
