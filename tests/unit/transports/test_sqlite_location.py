"""Where a broker's file is, read from its URL."""

from pathlib import Path

import pytest

from celeriac.errors import BrokerError
from celeriac.transports.sqlite.location import ParsedBrokerUrl, parse_url


def test_three_slashes_are_relative_and_four_absolute() -> None:
    assert parse_url("sqlite:///a/b.db").path == Path.cwd() / "a/b.db"
    assert parse_url("sqlite:////a/b.db") == ParsedBrokerUrl(Path("/a/b.db"), "full", 10.0)


def test_url_options_set_durability_and_lease() -> None:
    assert parse_url("sqlite:////b.db?durability=relaxed&lease=30s") == ParsedBrokerUrl(
        Path("/b.db"), "relaxed", 30.0
    )


@pytest.mark.parametrize("folder", ["50% off", "shop#2", "mein Büro", "a+b", "%41"])
def test_a_folder_may_have_any_name(folder: str) -> None:
    assert parse_url(f"sqlite:////{folder}/broker.db").path == Path(f"/{folder}/broker.db")


@pytest.mark.parametrize(
    "url",
    [
        "",
        "sqlite://",
        "sqlite:///",
        "sqlite:////",
        "sqlite://host/b.db",
        "redis:///b.db",
        "sqlite:///b.db?durability=maybe",
        "sqlite:///b.db?lease=0s",
        "sqlite:///b.db?lease=soon",
        "sqlite:///b.db?timeout=3",
    ],
)
def test_url_without_a_file_path_is_rejected(url: str) -> None:
    with pytest.raises(BrokerError, match="BROKER-001"):
        parse_url(url)
