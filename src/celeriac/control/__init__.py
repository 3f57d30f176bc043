"""The queries and operator actions that the command line, the console and the API share.

Functions take the plan, and also the app if they publish a task or read a result. They return typed reports for
both people and programs. If a store is unreachable, the error of the package that owns it propagates to the caller.

The modules directly in this package have public names. Each subpackage is one subject, and is private.
"""

# Loaded with their parent, so that threads can import them at once. See CONTRIBUTING.md.
from celeriac.control import actions, explaining, fleet, listing  # noqa: F401
