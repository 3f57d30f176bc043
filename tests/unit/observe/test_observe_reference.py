"""The reference pages of metrics and events."""

import runpy
from pathlib import Path

from celeriac.observe.metrics.names import COUNTED, DERIVED, READ

ROOT = Path(__file__).resolve().parents[3]


def test_reference_pages_are_current() -> None:
    reference = runpy.run_path(str(ROOT / "scripts" / "metrics_reference.py"))
    for name in ("metrics", "events"):
        written = (ROOT / "docs" / "reference" / f"{name}.md").read_text()
        assert written == reference[f"{name}_page"](), "run `make docs`"


def test_no_metric_has_two_meanings() -> None:
    names = [family.name for family in (*COUNTED, *READ, *DERIVED)]
    assert len(names) == len(set(names))
