"""The SQS broker, which uses kombu's message format and options, and recovers from outages.

One thread per queue polls SQS (`receiving`). A received message stays invisible to other workers for as long as
its consumer is alive (`leases`). A message that is not due yet is returned to SQS to wait there (`settling`).
"""

import importlib.util

from celeriac.errors import BrokerError
from celeriac.origin import install_command

# Check here, because kombu's transport would fail to import boto3 before this error could be raised.
if importlib.util.find_spec("boto3") is None:
    raise BrokerError(
        "BROKER-060",
        "an sqs:// broker needs the package boto3, which is not installed.",
        fix=install_command("sqs"),
        is_permanent=True,
    )
