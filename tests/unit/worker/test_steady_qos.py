"""The prefetch count follows the pool's size at once, and delayed tasks only if they are held for long."""

from kombu.common import QoS

from celeriac.worker import prefetch


def test_count_rises_only_for_a_task_that_is_held_for_long(monkeypatch):
    applied, planned = [], [2]

    def apply(prefetch_count):
        applied.append(prefetch_count)

    qos = prefetch.SteadyQoS(QoS(apply, 2), lambda: planned[0])
    monkeypatch.setattr(prefetch, "_RAISE_AFTER_S", 3600.0)
    qos.update()
    qos.increment_eventually()
    qos.update()
    assert applied == [2]

    planned[0] = 3
    qos.increment_eventually()
    qos.update()
    assert applied == [2, 3]

    monkeypatch.setattr(prefetch, "_RAISE_AFTER_S", 0.0)
    qos.update()
    assert applied == [2, 3, 4]
