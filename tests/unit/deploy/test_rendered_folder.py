"""A folder of rendered files: what was changed by hand is seen, and kept."""

from __future__ import annotations

import pytest

from celeriac.deploy.folder import CHECKSUMS_FILE, RenderedFolder, WriteResult
from celeriac.errors import DeployError

FILES = {"a.yaml": "a: 1\n", "sub/b.yaml": "b: 1\n"}


def folder(tmp_path, target="compose") -> RenderedFolder:
    return RenderedFolder(tmp_path, target)


@pytest.fixture
def rendered(tmp_path):
    folder(tmp_path).write(FILES)
    return tmp_path


def code_of(tmp_path, files, **options) -> str:
    with pytest.raises(DeployError) as refused:
        folder(tmp_path).write(files, **options)
    return refused.value.code


def test_written_files_are_classified_by_change(rendered):
    assert (rendered / "sub" / "b.yaml").read_text() == "b: 1\n"
    again = folder(rendered).write({**FILES, "a.yaml": "a: 2\n", "c.yaml": "c: 1\n"})
    assert again == WriteResult(new=("c.yaml",), changed=("a.yaml",), same=("sub/b.yaml",))


def test_obsolete_files_are_removed(rendered):
    assert folder(rendered).write({"a.yaml": "a: 1\n"}).removed == ("sub/b.yaml",)
    assert not (rendered / "sub" / "b.yaml").exists()


def test_manually_edited_file_is_not_overwritten(rendered):
    (rendered / "a.yaml").write_text("a: mine\n")
    assert code_of(rendered, {**FILES, "a.yaml": "a: 2\n", "sub/b.yaml": "b: 2\n"}) == "DEPLOY-002"
    assert (rendered / "a.yaml").read_text() == "a: mine\n"
    assert (rendered / "sub" / "b.yaml").read_text() == "b: 1\n"  # nothing of it was written


def test_manually_edited_file_is_not_removed(rendered):
    (rendered / "sub" / "b.yaml").write_text("b: mine\n")
    assert code_of(rendered, {"a.yaml": "a: 1\n"}) == "DEPLOY-002"


def test_foreign_file_is_not_overwritten(tmp_path):
    (tmp_path / "a.yaml").write_text("a: mine\n")
    assert code_of(tmp_path, FILES) == "DEPLOY-002"


def test_manual_change_that_matches_the_rendering_is_accepted(rendered):
    (rendered / "a.yaml").write_text("a: 2\n")
    assert folder(rendered).write({**FILES, "a.yaml": "a: 2\n"}).same == ("a.yaml", "sub/b.yaml")


def test_force_overwrites(rendered):
    (rendered / "a.yaml").write_text("a: mine\n")
    folder(rendered).write(FILES, force=True)
    assert (rendered / "a.yaml").read_text() == "a: 1\n"


def test_a_file_that_was_deleted_is_written_again(rendered):
    (rendered / "a.yaml").unlink()
    assert folder(rendered).write(FILES).new == ("a.yaml",)


def test_targets_share_a_folder(rendered):
    folder(rendered, "systemd").write({"x.service": "x\n"})
    assert folder(rendered).write(FILES) == WriteResult(same=("a.yaml", "sub/b.yaml"))


def test_differences_are_shown_as_a_diff(rendered):
    (rendered / "a.yaml").write_text("a: mine\n")
    lines = list(folder(rendered).diff_lines({"a.yaml": "a: 1\n", "c.yaml": "c: 1\n"}))
    assert "-a: mine" in lines
    assert "+a: 1" in lines
    assert "--- /dev/null" in lines
    assert "+++ /dev/null" in lines
    assert list(folder(rendered).diff_lines({**FILES, "a.yaml": "a: mine\n"})) == []


def test_unreadable_ledger_is_reported(rendered):
    (rendered / CHECKSUMS_FILE).write_text("{")
    with pytest.raises(DeployError, match="DEPLOY-005"):
        folder(rendered)


def test_binary_file_is_not_read_as_text(tmp_path):
    (tmp_path / "a.yaml").write_bytes(b"\xff\xfe\x00")
    assert code_of(tmp_path, FILES) == "DEPLOY-004"


def test_unwritable_directory_is_reported(tmp_path):
    (tmp_path / "sub").write_text("a file where a folder should be")
    assert code_of(tmp_path, {"sub/b.yaml": "b\n"}) in {"DEPLOY-003", "DEPLOY-004"}
