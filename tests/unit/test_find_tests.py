"""scripts/find_tests.py finds the tests of a module."""

import runpy
import subprocess
from pathlib import Path

find_tests = runpy.run_path(str(Path(__file__).parents[2] / "scripts" / "find_tests.py"))["find_tests"]


def commit(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    git = ["git", "-c", "user.name=Ann", "-c", "user.email=ann@example.org", "-c", "commit.gpgsign=false"]
    for command in (["init"], ["add", "--all"], ["commit", "--message=Change"]):
        subprocess.run([*git, *command], cwd=root, capture_output=True, check=True)


def test_tests_from_small_commits_come_first_and_importers_last(tmp_path):
    module = "src/shop/cart.py"
    commit(tmp_path, {module: "1", "tests/test_broad.py": "", "tests/test_deleted.py": ""})
    commit(tmp_path, {module: "2", "tests/test_fix.py": ""})
    (tmp_path / "tests/test_deleted.py").unlink()
    commit(
        tmp_path,
        {"tests/test_import.py": "from shop import cart", "tests/test_other.py": "import shop.carts"},
    )

    found = find_tests(tmp_path, Path(module))

    assert found == ["tests/test_fix.py", "tests/test_broad.py", "tests/test_import.py"]
