"""The background tasks. Queues, retries and limits are set in celeriac.toml, and schedules in the admin."""

from collections.abc import Sequence

import celeriac

from apps.main import actions, analytics, backups, cleanup, health, notifications, reports
from apps.main.results import CachedResult


@celeriac.task
def send_notification(
    message_id: int, channels: Sequence[str] = notifications.CHANNELS, ip_address: str = "unknown"
) -> list[str]:
    """Send emails about a contact message, and return the channels that this run notified."""
    return notifications.notify(message_id, channels, ip_address)


@celeriac.task
def process_user_action(action_id: int) -> str:
    """Process a like or unlike and return its kind."""
    return actions.process(action_id)


@celeriac.task
def update_analytics() -> analytics.Sums:
    """Aggregate page views and return today's totals."""
    return analytics.update()


@celeriac.task
def cleanup_temp_files(older_than_hours: float = 24.0) -> dict[str, int]:
    """Delete temporary files and expired data, and return the count of each kind."""
    return cleanup.clean_up(older_than_hours)


@celeriac.task(base=CachedResult)
def health_check() -> dict[str, object]:
    """Check the site's components and return the status of each."""
    report = health.check_health()
    return {"healthy": report.is_healthy, **report.parts}


@celeriac.task
def generate_reports(kinds: Sequence[str] = ()) -> list[str]:
    """Write reports and return their file names."""
    return reports.write_reports(kinds)


@celeriac.task
def backup_data() -> str:
    """Back up the database and return the backup's file name."""
    return backups.back_up()
