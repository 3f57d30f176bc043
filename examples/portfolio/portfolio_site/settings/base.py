"""Django settings. Task configuration is in celeriac.toml."""

import os
from pathlib import Path

import dj_database_url

BASE_DIR = Path(__file__).resolve().parents[2]
# Contains every file that the site writes at run time, except logs.
DATA_DIR = Path(os.environ.get("PORTFOLIO_DATA", BASE_DIR / "var"))
TEMP_DIR, REPORTS_DIR, BACKUPS_DIR = DATA_DIR / "tmp", DATA_DIR / "reports", DATA_DIR / "backups"
DATA_DIR.mkdir(parents=True, exist_ok=True)

DEBUG = os.environ.get("DJANGO_DEBUG", "1") == "1"
# The default is for development only. The variable is required when DEBUG is off.
SECRET_KEY = os.environ.get("DJANGO_SECRET_KEY", "") or ("for development only" if DEBUG else "")
ALLOWED_HOSTS = os.environ.get("DJANGO_ALLOWED_HOSTS", "localhost,127.0.0.1").split(",")

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "celeriac.integrations.django",
    "django_celery_beat",
    "django_celery_results",
    "apps.main",
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "apps.main.middleware.PageViews",
]
ROOT_URLCONF = "portfolio_site.urls"
WSGI_APPLICATION = "portfolio_site.wsgi.application"
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]

DATABASES = {
    "default": dj_database_url.config(
        default=f"sqlite:///{DATA_DIR / 'site.db'}", conn_max_age=60, conn_health_checks=True
    )
}
if DATABASES["default"]["ENGINE"] == "django.db.backends.sqlite3":
    # The site and the workers share this file. Readers must not block writers, and writers wait for the
    # lock.
    DATABASES["default"]["OPTIONS"] = {
        "timeout": 20,
        "transaction_mode": "IMMEDIATE",
        "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL;",
    }
    DATABASES["default"]["TEST"] = {"NAME": DATA_DIR / "test.db"}  # a file, since backups are tested
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
CACHES = {
    "default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "django_cache"},
    # CachedResult (apps/main/results.py) stores task results here.
    "django-cache": {
        "BACKEND": "django.core.cache.backends.db.DatabaseCache",
        "LOCATION": "django_cache",
        "KEY_PREFIX": "results",
    },
}

LANGUAGE_CODE = "en-gb"
TIME_ZONE = "UTC"
USE_TZ = True
STATIC_URL = "static/"

# Send email through EMAIL_HOST if it is set, and otherwise write it to files.
EMAIL_HOST = os.environ.get("EMAIL_HOST", "")
EMAIL_PORT = int(os.environ.get("EMAIL_PORT", "25"))
EMAIL_TIMEOUT = int(os.environ.get("EMAIL_TIMEOUT", "10"))
EMAIL_BACKEND = f"django.core.mail.backends.{'smtp' if EMAIL_HOST else 'filebased'}.EmailBackend"
EMAIL_FILE_PATH = DATA_DIR / "mail"
DEFAULT_FROM_EMAIL = "site@portfolio.example"
OWNER_EMAIL = os.environ.get("OWNER_EMAIL", "owner@portfolio.example")

# The site uses the same log configuration as the workers.
LOGGING_CONFIG = "celeriac.integrations.django.logs.configure_logging"
LOGGING = {"level": "WARNING"}

if SENTRY_DSN := os.environ.get("SENTRY_DSN"):
    import sentry_sdk
    from sentry_sdk.integrations.celery import CeleryIntegration
    from sentry_sdk.integrations.django import DjangoIntegration

    sentry_sdk.init(
        dsn=SENTRY_DSN,
        environment=os.environ.get("CELERIAC_ENV", "development"),
        integrations=[DjangoIntegration(), CeleryIntegration()],
        auto_enabling_integrations=False,  # it would import every library that Sentry supports
        # Keep visitors' messages out of the reports. "queues" covers the arguments of tasks.
        data_collection={
            "stack_frame_variables": False,
            "user_info": False,
            "http_bodies": [],
            "database_query_data": False,
            "queues": False,
        },
    )
