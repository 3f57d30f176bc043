"""The plan table for values that are stored by reference."""

from datetime import timedelta
from typing import Annotated

import msgspec

from celeriac.plan.tables import RangeConstraint, Size


class Payloads(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Storage for large arguments, results and step values. Messages then carry only a reference.

    store: "s3://bucket/prefix", which requires the `s3` extra, or a directory that all processes share, as
        "file:///srv/payloads" or as a path that starts at the plan's folder. Each deployment needs its own.
    over: The serialized size above which a value is stored there.
    grace: How long a value stays after its task, result or checkpoint has ended, in case a message is delivered twice.
        It is also the interval between sweeps.
    lost_after: How long a value stays if its task cannot be found, as after a crash of its sender. It must be longer
        than any task stays in a spool or in an open transaction.
    """

    store: str
    over: Size = 256 * 1024
    grace: Annotated[timedelta, RangeConstraint(1)] = timedelta(hours=1)
    lost_after: Annotated[timedelta, RangeConstraint(2)] = timedelta(days=7)
