"""Result backends, which store task outcomes and chord state.

Celery selects a backend by the scheme of `result_backend`. If a store is unavailable, the worker sees the error before
it acknowledges the task's message, so the task is redelivered instead of lost.
"""

#: Backend classes by URL scheme. The sqlite:// backend is registered as an entry point instead.
BACKENDS = {
    "redis": "celeriac.backends.redis.backend:RedisBackend",
    "rediss": "celeriac.backends.redis.backend:TlsRedisBackend",
    "sentinel": "celeriac.backends.redis.backend:SentinelBackend",
    "postgresql": "celeriac.backends.postgres:PostgresBackend",
    "postgres": "celeriac.backends.postgres:PostgresBackend",
    "django": "celeriac.backends.postgres:PostgresBackend",
}
