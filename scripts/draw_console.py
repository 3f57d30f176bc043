"""Draw the pictures of the console in docs/images: two pages, each in light and dark.

Run by hand when these pages change: PYTHONPATH=tests .venv/bin/python scripts/draw_console.py
"""

import tempfile
import time
from contextlib import closing
from io import BytesIO
from pathlib import Path

from PIL import Image

from applications.console import app_of, keep, letter, made_in, served
from celeriac.plan import Plan
from celeriac.records import Description, Run, RunEvent, RunStore
from support.browser import running_browser

IMAGES = Path(__file__).resolve().parents[1] / "docs" / "images"
WIDTH, HEIGHT, COLOURS = 980, 500, 96
# Each entry has the task, exception, message, failure count and the hours that the failures span.
BROKE = (
    ("shop.import_row", "builtins.KeyError", "'sku'", 412, 3),
    ("shop.charge", "shop.bank.BankError", "the bank did not answer within 10 s", 37, 9),
    ("shop.send_receipt", "smtplib.SMTPServerDisconnected", "Connection unexpectedly closed", 9, 11),
)
SHOWN = "9b0c6c1e-3f0d-4a52-b7e4-6a1d0e55c0de"


def record_sample_data(plan: Plan) -> None:
    """Record sample failures and one task's history."""
    now = time.time()
    failed = [
        letter(
            number * 1000 + place,
            task=task,
            exception=exception,
            message=message,
            died_at=now - 95 - 3600 * hours * (place / count) ** 2,
            **({"task_id": SHOWN} if number == place == 0 else {}),
        )
        for number, (task, exception, message, count, hours) in enumerate(BROKE)
        for place in range(count)
    ]
    keep(plan, *failed)
    died_at = failed[0].died_at
    history = [RunEvent(died_at - 96, "sent", None, 1, 0, died_at - 96)]
    for attempt, ago in enumerate((95.0, 64.0, 1.0), 1):
        began = died_at - ago
        history.append(RunEvent(began, "running", "web-2@host", attempt, 0, None))
        if attempt < 3:
            history.append(RunEvent(began + 0.4, "retrying", "web-2@host", attempt))
    described = Description(True, died_at - 96, "shop.import_row", "default")
    with closing(RunStore(plan.state, plan.folder)) as runs:
        runs.store_runs([Run(task_id=SHOWN, history=tuple(history), description=described)])


def main() -> None:
    """Take the screenshots."""
    with tempfile.TemporaryDirectory() as folder:
        plan = made_in(Path(folder))
        record_sample_data(plan)
        with served(plan, app_of(plan)) as site, running_browser() as browser:
            for scheme in ("light", "dark"):
                context = browser.chromium.new_context(
                    viewport={"width": WIDTH, "height": HEIGHT},
                    color_scheme="dark" if scheme == "dark" else "light",
                    device_scale_factor=2,
                )
                page = context.new_page()
                for name, path in (("failures", "/failures"), ("task", f"/tasks/{SHOWN}")):
                    page.goto(f"{site}{path}")
                    drawn = Image.open(BytesIO(page.screenshot())).convert("RGB")
                    drawn.quantize(COLOURS).save(IMAGES / f"{name}-{scheme}.png", optimize=True)


if __name__ == "__main__":
    main()
