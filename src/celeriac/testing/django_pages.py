"""Makes Django's admin and the console show the stores of the current test."""

import sys

#: For each module, the cached function whose result keeps a store open for the life of the process.
_CACHED_FUNCTIONS = {
    "celeriac.integrations.django.console": "_console_wsgi_bridge",
    "celeriac.integrations.django.letters": "get_dead_letter_service",
    "celeriac.integrations.django.run_admin": "get_run_history",
}


def forget_stores_of_pages() -> None:
    """Make the next request open the stores that the app has then. This does not import Django."""
    for module, function in _CACHED_FUNCTIONS.items():
        if module in sys.modules:
            getattr(sys.modules[module], function).cache_clear()
