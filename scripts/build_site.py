"""Build the searchable documentation site in build/site.

The pages link to files outside docs/, such as the examples' READMEs. The pages and every file that they link to are
therefore copied into one source directory, with the repository's layout.
"""

import shutil
import subprocess
import sys

from check_links import ROOT, local_links, markdown_pages

SOURCE = ROOT / "build" / "site-source"


def main() -> int:
    shutil.rmtree(SOURCE, ignore_errors=True)
    for page in markdown_pages():
        for path in (page, *(target for _, target, _ in local_links(page))):
            if path.is_file():
                copy = SOURCE / path.relative_to(ROOT)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(path, copy)
    return subprocess.run(
        [sys.executable, "-m", "zensical", "build", "--clean"], cwd=ROOT, check=False
    ).returncode


if __name__ == "__main__":
    sys.exit(main())
