"""Maps a Django user's permissions to Celeriac's."""

from typing import Any

from celeriac.control.access.privacy import PrivacyRules
from celeriac.control.acting import Actor
from celeriac.integrations.django.project import project_app, project_plan

_VERBS = {"celeriac.replay_letter": ("replay", "edit"), "celeriac.discard_letter": ("discard",)}


def actor_for_user(user: Any) -> Actor:
    """Return a staff user with the actions that they may perform. Superusers may perform all of them."""
    verbs = [verb for permission, verbs in _VERBS.items() if user.has_perm(permission) for verb in verbs]
    return Actor(user.get_username(), "console", None if user.is_superuser else frozenset(verbs))


def privacy_rules_for_user(user: Any) -> PrivacyRules:
    """Return the rules for which arguments and error messages this user may see."""
    return PrivacyRules(project_plan(), project_app, actor_for_user(user))
