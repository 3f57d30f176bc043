"""One way to connect to each kind of server. Higher layers define the data.

Drivers are slow to import and few processes need them, so this package imports none of its modules. Failures raise
coded errors that hide the URL's password.
"""

REDIS_SCHEMES = ("redis", "rediss", "unix", "sentinel")
SQL_SCHEMES = ("sqlite", "postgresql", "postgres", "django")
