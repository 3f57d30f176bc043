"""The console's health checks, which run in the background so that no page has to wait for them."""

from collections.abc import Callable

from celeriac.doctor import DoctorReport
from celeriac.system.loops import BackgroundLoop

#: How often the checks run while a page is showing them, and otherwise.
WATCHED_INTERVAL_S, UNWATCHED_INTERVAL_S = 30.0, 600.0


class HealthMonitor:
    """Keeps the latest report, and renews it now and then while no page asks for one.

    Attributes:
        latest: The report to show, with its age, until a newer one is ready.
        outages: The latest report on the stores alone.
        outage_changes: How often an outage has begun or ended.
    """

    def __init__(self) -> None:
        self.latest: DoctorReport | None = None
        self.outages: DoctorReport | None = None
        self.outage_changes = 0
        self._refresh: Callable[[], object] = lambda: None
        self._loop = BackgroundLoop(
            "health", self._renew, UNWATCHED_INTERVAL_S, first_delay_s=UNWATCHED_INTERVAL_S
        )

    def note_outages(self, report: DoctorReport) -> None:
        """Keep a new report on the stores."""
        known = self.outages.outage_keys if self.outages else frozenset()
        if report.outage_keys != known:
            self.outage_changes += 1
        self.outages = report

    def watch(self, refresh: Callable[[], object]) -> None:
        """Keep calling `refresh`, which starts the checks and does not wait for them."""
        self._refresh = refresh
        self._loop.start()

    def close(self) -> None:
        """Stop renewing the report."""
        self._loop.stop()

    def _renew(self) -> None:
        self._refresh()
