"""Diagnosis of a plan's system, whether or not it is running.

`run_rules` takes the plan, a function that loads its app, and the problems found by checking the plan. It returns
a `DoctorReport` whose findings each give a problem, its evidence and its fix. Its incidents join them by cause.

The rules in `rules/` share the readings of one `SystemSnapshot`. Each reading is read-only and runs in its own thread,
and they share one deadline. If a reading fails, only the rules that need it are skipped.
"""

# Loaded with their parent, so that threads can import them at once. See CONTRIBUTING.md.
from celeriac.doctor import explaining, readings  # noqa: F401
from celeriac.doctor.examination import DoctorReport, run_rules, select_rules
from celeriac.doctor.finding import Finding, Remedy, Subject
from celeriac.doctor.incidents import Evidence, Incident

__all__ = [
    "DoctorReport",
    "Evidence",
    "Finding",
    "Incident",
    "Remedy",
    "Subject",
    "run_rules",
    "select_rules",
]
