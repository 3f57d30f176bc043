"""The health probe, which checks this host's workers within milliseconds.

This is a separate package that uses only the standard library, because importing `celeriac` and kombu is too slow for
a probe. `heartbeats` defines the format of heartbeat files. `dotenv`, which reads `.env` files, and `termination`
are here because they must also start quickly.
"""
