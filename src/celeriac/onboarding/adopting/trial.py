"""Applies the edit that `celeriac adopt` recommends, in memory only."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType


def append_line_on_import(file: str, line: str) -> None:
    """Make this process import a module as if its file ended with another line."""
    target = Path(file).resolve()

    class Loader(SourceFileLoader):
        def get_code(self, fullname: str) -> CodeType:
            # This also bypasses the cached bytecode.
            return compile(f"{self.get_source(fullname)}\n{line}\n", self.path, "exec", dont_inherit=True)

    class Finder:
        def find_spec(self, name: str, path: Sequence[str] | None, _: object = None) -> ModuleSpec | None:
            spec = PathFinder.find_spec(name, path)
            if spec is None or spec.origin is None or Path(spec.origin).resolve() != target:
                return None
            spec.loader = Loader(name, spec.origin)
            return spec

    sys.meta_path.insert(0, Finder())
