"""The sampling of traces."""

import random
from uuid import UUID

import pytest
from opentelemetry.sdk.trace import TracerProvider

from celeriac.observe.tracing import Tracer
from celeriac.plan import Tracing


@pytest.mark.parametrize("sample", [10, 50, 80, 100])
def test_groups_outside_any_span_are_sampled_at_the_plans_rate(sample):
    tracer = Tracer(Tracing(sample=sample), TracerProvider(shutdown_on_exit=False))
    generator = random.Random(0)
    sampled = 0
    for number in range(1000):
        group = UUID(int=generator.getrandbits(128), version=4)
        headers = {"task": "shop.add", "id": str(number), "group": str(group)}
        tracer.start_send_span(sender="shop.add", headers=headers)
        tracer.end_send_span(sender="shop.add", headers=headers)
        sampled += int(headers["traceparent"][-2:], 16) & 1
    assert sampled / 10 == pytest.approx(sample, abs=4)
