"""Imports the exception classes that a policy names."""

from functools import lru_cache

from kombu.utils.imports import symbol_by_name

from celeriac.errors import AppError


@lru_cache(maxsize=256)
def exception_classes(names: tuple[str, ...]) -> tuple[type[BaseException], ...]:
    """Import the exceptions that a policy names.

    Raises:
        AppError: If a name cannot be imported or is not an exception class.
    """
    return tuple(_import_exception_class(name) for name in names)


def _import_exception_class(name: str) -> type[BaseException]:
    try:
        found = symbol_by_name(name if "." in name else f"builtins.{name}")
    except (ImportError, AttributeError, ValueError) as error:
        raise AppError(
            "APP-021",
            f'a policy names "{name}", which cannot be imported: {error}',
            fix='write the dotted name of an exception class, like "smtplib.SMTPException"',
        ) from error
    if not (isinstance(found, type) and issubclass(found, BaseException)):
        raise AppError(
            "APP-022",
            f'a policy names "{name}", which is not an exception class',
            fix='write the dotted name of an exception class, like "smtplib.SMTPException"',
        )
    return found
