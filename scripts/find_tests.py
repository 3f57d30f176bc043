"""Print the test files that most likely cover a module, best first.

    python scripts/find_tests.py src/celeriac/flow/execution.py

Most tests reach a module through the public API, so their imports rarely name it. A fix comes with its test, however,
so the Git history does. This prints the test files that import the module, and those that most often changed with it.
"""

import argparse
import re
import subprocess
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
MAX_FILES_FROM_HISTORY = 8


def git(root: Path, *arguments: str) -> list[str]:
    """Return the lines that a Git command prints."""
    done = subprocess.run(["git", *arguments], cwd=root, stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.splitlines()


def changed_with(root: Path, module: Path, tests: set[str]) -> list[str]:
    """Return the tests that share commits with a module, best first."""
    scores: dict[str, float] = defaultdict(float)
    for commit in git(root, "log", "--follow", "--format=%H", "--", str(module)):
        changed = git(root, "show", "--format=", "--name-only", commit)
        for test in tests.intersection(changed):
            # A commit that touches many files says little about each.
            scores[test] += 1 / len(changed)
    return sorted(scores, key=lambda test: (-scores[test], test))


def importing(root: Path, module: Path, tests: set[str]) -> list[str]:
    """Return the tests that import a module, or name it in a patch."""
    dotted = ".".join(module.with_suffix("").parts).removeprefix("src.").removesuffix(".__init__")
    package, _, name = dotted.rpartition(".")
    mention = re.compile(rf"\b{re.escape(dotted)}\b|from {re.escape(package)} import .*\b{name}\b")
    return sorted(test for test in tests if mention.search((root / test).read_text()))


def find_tests(root: Path, module: Path) -> list[str]:
    """Return the test files for a module. All paths are relative to `root`."""
    tests = {str(path.relative_to(root)) for path in (root / "tests").rglob("test_*.py")}
    from_history = changed_with(root, module, tests)[:MAX_FILES_FROM_HISTORY]
    from_imports = importing(root, module, tests - set(from_history))
    return from_history + from_imports


def main() -> None:
    parser = argparse.ArgumentParser(description="Print the test files that most likely cover a module.")
    parser.add_argument("module", type=Path, help="its path, such as src/celeriac/flow/execution.py")
    module = parser.parse_args().module.resolve()
    if not module.is_file() or not module.is_relative_to(ROOT):
        parser.error(f"{module} is not a file of this repository")
    found = find_tests(ROOT, module.relative_to(ROOT))
    if not found:
        parser.exit(1, "No test imports this module or has changed with it. Try a module that imports it.\n")
    print("\n".join(found))


if __name__ == "__main__":
    main()
