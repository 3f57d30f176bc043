"""The `credential_provider` of a Redis or PostgreSQL URL, which supplies a password that rotates."""

from collections.abc import Callable
from typing import Any

from kombu.utils import imports


def load_credential_provider(provider: object) -> Any:
    """Return a credential provider, instantiating it if it is given by the name of its class.

    Raises:
        ValueError: If the class cannot be imported.
    """
    if not isinstance(provider, str):
        return provider
    import_class: Callable[[str], Any] = imports.symbol_by_name
    try:
        return import_class(provider)()
    except (ImportError, AttributeError) as error:
        raise ValueError(f'the credential provider "{provider}" cannot be imported ({error})') from error
