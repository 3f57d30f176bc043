"""Write docs/reference/doctor.md from the docstrings of the doctor's rules.

python scripts/doctor_reference.py            write the page
python scripts/doctor_reference.py --check    exit 1 if the page is not current
"""

import sys
from pathlib import Path

from celeriac.doctor.finding import DoctorRule
from celeriac.doctor.readings.snapshot import READING_TIMEOUT_S
from celeriac.doctor.rules import RULES

PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "doctor.md"

HEAD = """\
# Doctor rules

`celeriac doctor` checks these rules, whether or not the system is running. See [how to use
it](../how-to/doctor.md). `make docs` generates this page from the source.

*Trouble* means that tasks are being delayed, failing or getting lost, or soon will be. *Advice* does not fail the
command. A rule whose data is not available within {within:g} s is skipped, and listed with the reason. """

JSON = """
## As JSON

`celeriac doctor --json` prints one document. Later versions may add keys, but never rename them.

| Key | Value |
|---|---|
| `ok` | True if all trouble that was found is muted. The exit code is then 0, and otherwise 1 |
| `findings` | Trouble first, then advice, each in the order of the rules |
| `findings[].code`, `.rule` | As listed above. For the rule `plan`, the code is that of the [error](errors.md) |
| `findings[].level` | `trouble` or `advice` |
| `findings[].at` | The location, such as `queue emails` |
| `findings[].message`, `.fix` | One sentence each |
| `findings[].facts` | The evidence, by name. The names depend on the rule. Times are in seconds and sizes in bytes |
| `findings[].subject` | The `kind` and `name` of the task, queue or other object that has the details, or null |
| `findings[].remedies` | The `action` and `target` of each operator action that the fix recommends |
| `findings[].key` | Identifies the problem from one run to the next, whatever its level and figures |
| `findings[].title`, `.impact` | A summary, and one sentence on what it means for tasks |
| `findings[].task`, `.queues`, `.workers`, `.pools` | What it concerns |
| `findings[].affected`, `.unit`, `.calls` | A count, what it counts, and the console's filters for those calls |
| `findings[].signal`, `.since` | For the rule `task-changed`: what has changed, and when, in epoch seconds |
| `incidents` | The findings by cause: `id`, `key`, `title`, `impact`, `level`, `cause`, `related`, `affected`, `mute` |
| `incidents[].evidence` | The `source` and `text` of each [observation](../how-to/doctor.md#evidence) |
| `complete` | False if a rule is in `unjudged` or `disabled`. Check it together with `ok` |
| `disabled` | The rules whose data the system does not collect, in the form of `unjudged` |
| `unjudged` | The skipped rules: `code`, `rule`, the reading that was needed (`look`) and `why` it failed |
| `judged` | The number of rules that were checked |
| `took_s` | The duration of the checks in seconds, excluding the import of the app |
"""


def render_page() -> str:
    """Return the text of the page."""
    return HEAD.format(within=READING_TIMEOUT_S) + "".join(map(_render_rule, RULES)) + JSON


def _render_rule(rule: DoctorRule) -> str:
    text = "\n".join(rule.paragraphs)
    return f"\n## {rule.name}\n\n*{rule.code}, {rule.level}.* {text}\n"


def main(arguments: list[str]) -> int:
    if "--check" not in arguments:
        PAGE.write_text(render_page())
    elif PAGE.read_text() != render_page():
        print("docs/reference/doctor.md is not current: run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
