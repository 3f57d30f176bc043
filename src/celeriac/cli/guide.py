"""`celeriac guide`, which prints the manual's recipes and how-to guides."""

from itertools import groupby

import click

from celeriac.cli.output import echo_unredacted
lazy from celeriac.onboarding.guides import list_guides, read_guide

#: What `init` and `adopt` print, because a coding assistant that has not read the guides writes plain Celery.
ASSISTANT_HINT = (
    "If you use a coding assistant, add this line to AGENTS.md:\n\n"
    "  Before you write or change a task, run `celeriac guide`, and read the recipe or guide that fits."
)
_INTRODUCTION = """\
Celeriac runs Celery tasks. Retries, limits, uniqueness and schedules are declared in the plan, celeriac.toml.
Start from the nearest recipe, and read choose-a-limit before you write a lock, a counter or a retry loop.
Print a page with `celeriac guide TOPIC`, and run `celeriac check` after changing the plan."""


def _complete_topics(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    return [guide.topic for guide in list_guides() if guide.topic.startswith(incomplete)]


@click.command()
@click.argument("topic", required=False, shell_complete=_complete_topics)
def guide_command(topic: str | None) -> None:
    """Print a recipe or a how-to guide of this version's manual, as Markdown.

    Without TOPIC, list the topics. The command needs no plan and no network, so a coding assistant can run it.
    """
    if topic is not None:
        echo_unredacted(read_guide(topic), nl=False)
        return
    echo_unredacted(_INTRODUCTION)
    guides = list_guides()
    width = max(len(guide.topic) for guide in guides)
    for section, members in groupby(guides, key=lambda guide: guide.section):
        echo_unredacted(f"\n{section}:")
        for guide in members:
            echo_unredacted(f"  {guide.topic:<{width}}  {guide.read_title()}")
