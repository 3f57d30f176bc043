import os
from pathlib import Path
from urllib.parse import unquote, urlsplit

DATA = Path(__file__).resolve().parents[1] / ".data"
DATA.mkdir(exist_ok=True)

SECRET_KEY = os.environ.get("SECRET_KEY", "only for local use")
WEBHOOK_SECRET = os.environ.get("WEBHOOK_SECRET", "only for local use")
ALLOWED_HOSTS = ["localhost"]
ROOT_URLCONF = "mysite.urls"
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TEST_RUNNER = "celeriac.testing.django.TestRunner"

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "celeriac.integrations.django",
    "shop",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": DATA / "site.sqlite3",
        # SQLite has no row locks. This makes transactions wait for each other instead.
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30},
    }
}
if "DATABASE_URL" in os.environ:
    url = urlsplit(os.environ["DATABASE_URL"])
    DATABASES["default"] = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": url.path.removeprefix("/"),
        "USER": unquote(url.username or ""),
        "PASSWORD": unquote(url.password or ""),
        "HOST": url.hostname,
        "PORT": url.port,
    }

#: Where the stand-ins for outside services keep their state.
PROVIDERS_ROOT = DATA / "providers"
