"""The order of a lease's timings, which no single broker's code shows."""

import pytest

from celeriac.transports.lease_timing import DEFAULT_LEASE_S, LeaseTiming

LENGTHS_S = [0.3, 1, 1.3, 2.5, 3, 5, 5.5, 6, DEFAULT_LEASE_S, 30, 60, 3600]


@pytest.mark.parametrize("length_s", LENGTHS_S)
def test_renewal_that_is_one_tick_late_is_not_an_outage(length_s):
    timing = LeaseTiming(length_s)
    assert timing.tick_s <= timing.idle_tick_s
    assert timing.reap_every_s <= timing.idle_reap_every_s <= timing.renew_every_s
    assert timing.renew_every_s + timing.idle_tick_s < timing.outage_after_s < timing.disconnected_after_s


@pytest.mark.parametrize("length_s", LENGTHS_S)
def test_long_lease_is_renewed_often_enough_for_a_consumer_with_the_default(length_s):
    timing = LeaseTiming(length_s)
    assert timing.idle_reap_every_s + timing.idle_tick_s < LeaseTiming().outage_after_s


@pytest.mark.parametrize("length_s", LENGTHS_S)
def test_lease_survives_an_outage_that_begins_just_before_a_renewal(length_s):
    timing = LeaseTiming(length_s)
    longest_gap_s = timing.renew_every_s + timing.idle_tick_s
    assert longest_gap_s + timing.outage_after_s + longest_gap_s < length_s


@pytest.mark.parametrize("length_s", [length_s for length_s in LENGTHS_S if length_s >= DEFAULT_LEASE_S])
def test_silent_connection_is_replaced_and_reported_before_a_task_is_stopped(length_s):
    timing = LeaseTiming(length_s)
    replaced_after_s = timing.renew_every_s + timing.request_timeout_s + 2 * timing.idle_tick_s
    assert max(replaced_after_s, timing.disconnected_after_s) < length_s - timing.stop_margin_s


@pytest.mark.parametrize("length_s", LENGTHS_S)
def test_task_is_killed_before_its_lease_expires(length_s):
    timing = LeaseTiming(length_s)
    assert 0 < timing.kill_after_s < timing.stop_margin_s
