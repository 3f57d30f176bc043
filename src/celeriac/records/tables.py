"""Every table of the records. Those that migrations do not create are added on first use."""

from celeriac.records import schema, stats
from celeriac.records.activity import task_activity
from celeriac.records.incidents import incident_log
from celeriac.records.letter_totals import letter_totals
from celeriac.records.mutes import incident_mutes
from celeriac.records.run_keys import run_key_salt, run_keys

TABLES = (
    *schema.metadata.sorted_tables,
    *stats.task_stats.metadata.sorted_tables,
    letter_totals,
    task_activity,
    incident_mutes,
    incident_log,
    run_keys,
    run_key_salt,
)
