"""What installed Celeriac is told apart, and written as a requirement."""

from pathlib import Path

import pytest
from packaging.requirements import Requirement

from celeriac import __version__
from celeriac.origin import InstallSource, install_command, parse_direct_url_json, read_install_source

COMMIT = "4b6b721cf0ad3dd71ee0be8ac4cc9ab0e6b7e0aa"


@pytest.mark.parametrize(
    ("said", "kind", "url"),
    [
        (
            {
                "url": "https://git.example/celeriac.git",
                "vcs_info": {"vcs": "git", "requested_revision": "main", "commit_id": COMMIT},
                "subdirectory": "python",
            },
            "url",
            f"git+https://git.example/celeriac.git@{COMMIT}#subdirectory=python",
        ),
        (
            {"url": "file:///srv/celeriac", "vcs_info": {"vcs": "git", "commit_id": COMMIT}},
            "url",
            f"git+file://localhost/srv/celeriac@{COMMIT}",
        ),
        (
            {"url": "https://files.example/celeriac-0.1.0-py3-none-any.whl", "archive_info": {}},
            "url",
            "https://files.example/celeriac-0.1.0-py3-none-any.whl",
        ),
        (
            {
                "url": "file:///tmp/my%20wheels/celeriac-0.1.0-py3-none-any.whl",
                "archive_info": {"hash": "sha256=ab", "hashes": {"sha256": "ab"}},
            },
            "file",
            "file:///tmp/my%20wheels/celeriac-0.1.0-py3-none-any.whl#sha256=ab",
        ),
        ({"url": "file:///srv/celeriac", "dir_info": {"editable": True}}, "folder", "file:///srv/celeriac"),
    ],
)
def test_install_source_is_detected_and_can_be_reinstalled(said, kind, url):
    found = parse_direct_url_json(said, "0.1.0")
    assert found == InstallSource(kind, "0.1.0", url, is_editable=kind == "folder")
    requirement = Requirement(found.requirement(["redis", "postgres"]))
    assert (requirement.name, requirement.url) == ("celeriac", url)
    assert requirement.extras == {"postgres", "redis"}


def test_a_local_origin_has_a_path_with_its_spaces():
    assert InstallSource("file", "0.1.0", "file:///tmp/my%20wheels/a.whl#sha256=ab").path == Path(
        "/tmp/my wheels/a.whl"
    )
    assert InstallSource("url", "0.1.0", "https://files.example/a.whl").path is None


def test_an_extra_is_added_to_a_folder_as_that_was_installed(monkeypatch):
    for how, said in (("", {}), ("--editable ", {"editable": True})):
        found = parse_direct_url_json({"url": "file:///srv/celeriac", "dir_info": said}, "0.1.0")
        monkeypatch.setattr("celeriac.origin.read_install_source", lambda found=found: found)
        assert install_command("redis") == f"pip install {how}'/srv/celeriac[redis]'"


def test_the_version_is_that_of_the_code_even_if_the_metadata_is_older(monkeypatch):
    monkeypatch.setattr("importlib.metadata.Distribution.version", "0.0.1")
    assert read_install_source().version == __version__


def test_an_install_from_an_index_names_the_version():
    assert InstallSource("index", "0.1.0").requirement() == "celeriac==0.1.0"
    assert InstallSource("index", "0.1.0").requirement(["redis"], ">=") == "celeriac[redis]>=0.1.0"


def test_the_checkout_that_runs_these_tests_is_found():
    if read_install_source().kind != "folder":
        pytest.skip("Celeriac is not installed from a folder here")
    assert read_install_source().path == Path(__file__).parents[2]
