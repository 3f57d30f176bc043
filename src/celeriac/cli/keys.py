"""The `celeriac keys` commands."""

import click

from celeriac.cli.output import echo_unredacted
lazy from celeriac.security import new_key, new_signing_pair


@click.group()
def keys_command() -> None:
    """Create keys that encrypt payloads and sign messages."""


@keys_command.command("new")
@click.option(
    "--sender",
    metavar="NAME",
    help="Print a signing key pair for this sender instead.",
)
def generate_key(sender: str | None) -> None:
    """Print a new encryption key, for use in `[security].keys`.

    The key is not stored anywhere. If you lose it, messages that were encrypted with it cannot be decrypted.
    """
    if sender is None:
        echo_unredacted(new_key())
        return
    private, public = new_signing_pair()
    echo_unredacted("# Set these variables for the sender only, and keep them secret:", err=True)
    echo_unredacted(f"CELERIAC_SENDER={sender}")
    echo_unredacted(f"CELERIAC_SIGNING_KEY={private}")
    echo_unredacted("# Add this table to the plan:", err=True)
    echo_unredacted(f'[security.senders."{sender}"]\nkey = "{public}"\ntasks = []', err=True)
