"""Applies the edits that `celeriac adopt` recommends, in memory only."""

import os
import sys
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source
from types import CodeType, FrameType, ModuleType

import msgspec


class Edit(msgspec.Struct, frozen=True):
    """A statement that adopts an app, and where to add it.

    Attributes:
        line: The statement, with its indentation.
        file: The file to add it to, if one is known.
        after_line: The number of the line that it follows, or None for the end of the file.
        function: The function that constructs the app, if the statement belongs in one.
    """

    line: str
    file: str | None = None
    after_line: int | None = None
    function: str | None = None


def apply_edits_on_import(edits: Sequence[Edit]) -> None:
    """Make this process run the files as if they had been edited. The first edit is that of the workers' app."""
    first = edits[0]
    if first.file is not None and first.after_line is None:
        _append_line_on_execution(first.file, first.line)
        edits = edits[1:]
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _EditedModuleFinder(edits))


class _EditedModuleFinder:
    def __init__(self, edits: Sequence[Edit]) -> None:
        self._edits: dict[str, list[Edit]] = {}
        for edit in edits:
            if edit.file is not None:
                self._edits.setdefault(os.path.realpath(edit.file), []).append(edit)

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and spec.origin and (edits := self._edits.get(os.path.realpath(spec.origin))):
            spec.loader = _EditingLoader(name, spec.origin, edits)
        return spec


class _EditingLoader(SourceFileLoader):
    def __init__(self, name: str, path: str, edits: Sequence[Edit]) -> None:
        super().__init__(name, path)
        self._edits = edits

    def get_code(self, fullname: str) -> CodeType:
        """Compile the edited source, without reading or writing cached bytecode."""
        lines = decode_source(self.get_data(self.path)).split("\n")
        for edit in self._edits:
            lines[(edit.after_line or len(lines)) - 1] += f"\n{edit.line}"
        return compile("\n".join(lines), self.path, "exec", dont_inherit=True)


def _append_line_on_execution(file: str, line: str) -> None:
    """Make this process run a file as if it ended with another line.

    An import hook would miss a settings file that a launcher loads by its path, or passes to `exec`.
    """
    target = os.path.realpath(file)

    def run_line_at_end(code: CodeType, frame: FrameType, event: str, _: object) -> None:
        if event == "return" and frame.f_code is code:
            sys.setprofile(None)
            exec(line, frame.f_globals)  # noqa: S102 - our own statement

    def watch_for_file(event: str, arguments: tuple[object, ...]) -> None:
        if event != "exec":
            return
        code = arguments[0]
        if isinstance(code, CodeType) and os.path.realpath(code.co_filename) == target:
            sys.setprofile(partial(run_line_at_end, code))

    sys.addaudithook(watch_for_file)
