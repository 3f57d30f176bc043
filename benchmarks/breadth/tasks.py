"""One task for each feature. plan.toml has their policies."""

from pathlib import Path

from celery import group

import celeriac
from benchmarks.harness.ticks import tick

#: `fragile` fails while this file exists.
OUTAGE = Path("outage")
_TRIVIAL_TASKS = (
    "plain", "keyed", "encrypted", "unique", "debounced", "limited", "limited_by_key", "ordered",
    "fair", "rated", "rated_by_name", "guarded", "unfinished", "multi_limited", "superseding",
)  # fmt: skip

app = celeriac.create_app()


def serve(customer: str) -> None:
    tick(0)


for name in _TRIVIAL_TASKS:
    app.task(serve, name=name)
app.task(serve, name="acked_early", acks_late=False)


@celeriac.task(name="converted")
def converted(prices: dict[int, tuple[int, int]]) -> None:
    tick(0)


@app.task(name="batched")
def batched(customers: list[str]) -> None:
    for _ in customers:
        tick(0)


@app.task(name="fragile")
def fragile(customer: str) -> None:
    tick(0)
    if OUTAGE.exists():
        raise ValueError("the partner is unavailable")


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


@app.task(name="run_steps")
def run_steps(count: int) -> None:
    for number in range(count):
        celeriac.step(f"step {number}", tick, 0)


@app.task(name="call_in_a_row")
def call_in_a_row(count: int) -> None:
    for number in range(count):
        celeriac.call(f"child {number}", double.s(number))
    tick(0)


@app.task(name="call_in_a_loop")
def call_in_a_loop(count: int) -> None:
    celeriac.for_each("numbers", list(range(count)), double.s)
    tick(0)


@app.task(name="call_a_group")
def call_a_group(count: int, queue: str) -> None:
    celeriac.call("children", group(double.s(number).set(queue=queue) for number in range(count)))
    tick(0)


@app.task(name="poll_in_rounds")
def poll_in_rounds(count: int) -> None:
    def is_last_round() -> bool:
        with Path(celeriac.step_key("rounds")).open("ab") as rounds:
            rounds.write(b".")
            return rounds.tell() == count

    celeriac.poll("job", is_last_round, every="10ms")
    tick(0)


@app.task(name="await_payment")
def await_payment(customer: str) -> None:
    celeriac.step("ask", tick, 0)
    celeriac.receive("paid", key=customer, timeout="1h")
    tick(0)


@app.task(name="write_values")
def write_values(count: int) -> None:
    for number in range(count):
        celeriac.write_stream(number)
    tick(0)
