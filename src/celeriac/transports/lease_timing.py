"""Every interval and deadline that follows from the length of a lease, for all brokers."""

#: How long a consumer may be silent before its messages are redelivered, unless the option `lease` is set.
DEFAULT_LEASE_S = 10.0
#: The longest interval of the lease thread while work could be waiting for it.
UPKEEP_INTERVAL_S = 0.25


class LeaseTiming:
    """The timings of one lease. They depend on each other, and `test_lease_timing.py` checks their order."""

    def __init__(self, length_s: float = DEFAULT_LEASE_S) -> None:
        self.length_s = length_s
        #: The longest interval between renewals.
        self.renew_every_s = length_s / 5
        #: The interval between searches for dead consumers. On Redis and PostgreSQL, each is part of a renewal.
        self.reap_every_s = min(1.0, self.renew_every_s)
        self.idle_reap_every_s = min(2.0, self.renew_every_s)
        #: The interval of the lease thread, and so the longest delay of a renewal that is due.
        self.idle_tick_s = min(1.0, self.renew_every_s / 2)
        self.tick_s = min(UPKEEP_INTERVAL_S, self.idle_tick_s)
        #: A longer period without any consumer's renewal is an outage, which uses up only this much of each lease.
        #: An existing PostgreSQL schema keeps the share that its `celeriac_renew` was created with.
        self.outage_after_s = length_s / 3
        #: A connection that has stopped responding must be replaced before the lease expires.
        self.request_timeout_s = max(length_s / 3, 3.0)
        #: After this long without a renewal, the consumer reports that it has lost the server.
        self.disconnected_after_s = max(length_s / 2, 2.0)
        #: How much of the lease is left when a task is terminated, and how long it has to end before it is killed.
        self.stop_margin_s = length_s / 6
        self.kill_after_s = length_s / 10
