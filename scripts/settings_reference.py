"""Write docs/reference/settings.md from the table of settings.

python scripts/settings_reference.py            write the page
python scripts/settings_reference.py --check    exit 1 if the page is not current
"""

import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

from celeriac.app.setup.settings import SETTINGS
from celeriac.cli.call_files import MAX_CELL_CHARS, MAX_FILE_BYTES, MAX_RECORDS
from celeriac.flow.identity import MAX_KEY_CHARS
from celeriac.message.validation import LIMIT_BYTES
from celeriac.records.conditions import MAX_SEARCH_CHARS
from celeriac.redaction import MAX_TEXT_CHARS
from celeriac.tasks.policy import TIME_LIMIT_S

PAGE = Path(__file__).resolve().parents[1] / "docs" / "reference" / "settings.md"

_HEAD = """\
# Settings

<!-- Written by `scripts/settings_reference.py` from src/celeriac/app/setup/settings.py; edits here are lost. -->

`create_app` and `adopt` apply these defaults to a Celery app. You can override any of them with
`create_app(task_acks_late=False)`, `app.conf`, a configuration module, or Django's settings.

| Setting | Value | Reason |
|---|---|---|
"""

_FROM_THE_PLAN = """
## From the plan

| Setting | Value |
|---|---|
| `broker_url` | the plan's `broker`; relative sqlite paths are taken from the plan's folder |
| `result_backend` | the plan's `results`, likewise |
| `task_queues` | one queue for each in the plan, and no other |
| `task_default_queue` | `default` if the plan declares it, else the first queue, else `celery` |
| `task_create_missing_queues` | `False` if the plan declares queues, because an undeclared queue has no consumer |
| `include` | your own modules, and the plan's `imports` |
| `beat_schedule` | the plan's schedules; your own entry with the same name takes precedence |
| `broker_transport_options` | on Celeriac's transports: the dead-letter queue and queue size limits |
| `worker_soft_shutdown_timeout` | the shortest `grace` of the pools, 60 s without pools; none after a warm shutdown |
| `worker_consumer` | the consumer that dead-letters invalid messages |
| `worker_send_task_events` | `True` if the plan has `[records]`, because task history is built from events |

The `queue` and `priority` of the policies apply to a task that `task_routes` does not route.
Only its exact entry beats its own `queue` option.
`celeriac check` warns of each value in the plan that the app overrides. If the app replaces `beat_schedule` or
`include` after the plan was applied, `check` fails, and workers and `celeriac beat` refuse to start.

The base class of tasks is `celeriac.Task`; a task with a base class of its own is given the same request, strategy
and policy when the app is finalized.

## Built-in limits

| Subject | Limit |
|---|---|
"""


def render_page() -> str:
    """Return the text of the page."""
    settings = "".join(
        f"| `{setting.name}` | {_format_value(setting.value)} | {setting.why} |\n" for setting in SETTINGS
    )
    bounds = (
        f"| a task with no configured time limit | killed after {TIME_LIMIT_S:g} s on `processes` and `prefork`; "
        "`task_time_limit=0` disables this |\n"
        f"| a compressed message | {LIMIT_BYTES // 2**20} MiB after decompression; larger ones are dead-lettered |\n"
        "| a message, with its headers | [`max_size`](sending.md#message-size) when Celeriac sends it. "
        "A worker runs any size that the broker holds, in about seven times as much memory |\n"
        "| nesting | 400 levels in arguments, and Python's recursion limit in headers; "
        "deeper messages are dead-lettered. A sender refuses more than 400 levels in either |\n"
        "| a result | 512 MB on Redis, and 1 GB on SQLite and PostgreSQL; a larger one becomes a `BackendStoreError`. "
        "Use [`[payloads]`](../how-to/large-values.md) |\n"
        f"| a text in a stored exception, a traceback or a log line | {MAX_TEXT_CHARS:,} characters; "
        "the middle is cut. Pickled exceptions and your own log formatters keep the whole text |\n"
        "| a `celeriac.call` | its results count as [one step's](resumable-tasks.md#steps) |\n"
        "| a schedule | an interval below 10 ms gets a warning. "
        "A stored one has a name of up to 200 characters and 64 KiB of arguments |\n"
        "| the number of stored schedules | none; beat is measured with 100,000 |\n"
        f"| a file for `send --from` | {MAX_FILE_BYTES // 2**20} MiB and {MAX_RECORDS:,} records, "
        f"and {MAX_CELL_CHARS:,} characters in a CSV cell |\n"
        f"| a task's key | {MAX_KEY_CHARS:,} characters when the task is sent |\n"
        f"| a search | {MAX_SEARCH_CHARS:,} characters in each filter |\n"
        "| a console request | 4 MiB, and 1,000 task ids |\n"
    )
    return _HEAD + settings + _FROM_THE_PLAN + bounds


def _format_value(value: Any) -> str:
    if isinstance(value, timedelta):
        return f"`timedelta(days={value.days})`"
    return f"`{list(value) if isinstance(value, tuple) else value!r}`"


def main(arguments: list[str]) -> int:
    if "--check" not in arguments:
        PAGE.write_text(render_page())
    elif PAGE.read_text() != render_page():
        print("docs/reference/settings.md is not current: run `make docs`", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
