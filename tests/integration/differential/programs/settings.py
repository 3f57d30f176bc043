import os

from effects import FOLDER
from kombu import Exchange, Queue

SECRET_KEY = "test"
INSTALLED_APPS = ["programs"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": FOLDER / "site.db",
        "OPTIONS": {
            "timeout": 120,
            "transaction_mode": "IMMEDIATE",
            "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",
        },
    }
}
CACHES = {
    "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["CACHE"]}
}
TIME_ZONE = "Asia/Tokyo"
EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"

CELERY_BROKER_URL = os.environ["BROKER"]
CELERY_RESULT_BACKEND = os.environ["RESULTS"]
CELERY_TIMEZONE = TIME_ZONE
CELERY_ACCEPT_CONTENT = ["json", "pickle", "yaml", "application/x-reversed"]
CELERY_TASK_DEFAULT_QUEUE = "default"
CELERY_TASK_QUEUES = [
    Queue("default"),
    Queue("other"),
    Queue("media", Exchange("media", type="direct"), routing_key="video"),
    Queue("orders", Exchange("events", type="topic"), routing_key="order.*"),
    Queue("single"),
]
CELERY_TASK_ROUTES = [{"programs.calls.routed_*": {"queue": "other"}}, "programs.calls.route_by_argument"]
CELERY_TASK_ANNOTATIONS = {"programs.classes.annotated": {"max_retries": 1, "default_retry_delay": 0}}
CELERY_IMPORTS = [
    f"programs.{name}"
    for name in (
        "calls",
        "retries",
        "canvases",
        "options",
        "results",
        "classes",
        "processes",
        "site",
        "control",
    )
]
CELERY_WORKER_PROC_ALIVE_TIMEOUT = 60
CELERY_WORKER_LOST_WAIT = 1
CELERY_SHOP_CURRENCY = "JPY"
