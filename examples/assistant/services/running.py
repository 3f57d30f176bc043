"""Runs all local services together."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from app.core.settings import Settings

from services import model, search
from services.http import serving
from services.langfuse import Langfuse
from services.mail import receiving


@contextmanager
def running(where: Settings) -> Iterator[None]:
    """Run the model, search, Langfuse and mail servers at the configured addresses.

    Raises:
        OSError: If an address is in use.
    """
    with ExitStack() as services:
        services.enter_context(serving(where.model_url, model.ROUTES))
        services.enter_context(serving(where.search_url, search.ROUTES))
        services.enter_context(serving(where.langfuse_host, Langfuse(":".join(where.langfuse_keys)).routes))
        services.enter_context(receiving(where.smtp_url, where.data / "mail"))
        yield
