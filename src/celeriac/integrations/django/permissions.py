"""Maps a Django user's permissions to Celeriac's."""

from typing import Any

lazy from django.http import HttpRequest

from celeriac.control.access.privacy import PrivacyRules
from celeriac.control.acting import Actor, acting_as, audited_action
from celeriac.integrations.django.project import project_app, project_plan
from celeriac.runtime import System

_VERBS = {"celeriac.replay_letter": ("replay", "edit"), "celeriac.discard_letter": ("discard",)}


def actor_for_user(user: Any) -> Actor:
    """Return a staff user with the actions that they may perform. Superusers may perform all of them."""
    verbs = [verb for permission, verbs in _VERBS.items() if user.has_perm(permission) for verb in verbs]
    return Actor(user.get_username(), "console", None if user.is_superuser else frozenset(verbs))


def is_reveal_requested(request: HttpRequest, about: str) -> bool:
    """Return whether the user has asked to see hidden data, and may. Such a request is added to the audit log."""
    actor = actor_for_user(request.user)._replace(via="admin")
    if request.GET.get("reveal") != "true" or not actor.allows("reveal"):
        return False
    with acting_as(actor), audited_action(project_plan(), "reveal", about):
        return True


def privacy_rules_for_user(user: Any) -> PrivacyRules:
    """Return the rules for which arguments and error messages this user may see."""
    return PrivacyRules(System(project_plan(), project_app), actor_for_user(user))
