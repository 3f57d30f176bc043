"""A callback runs when the application imports a library, however late that is."""

import importlib
import importlib.util
import sys

import pytest

from celeriac.system.imports import when_imported


@pytest.fixture
def library(tmp_path, monkeypatch):
    name = f"library_{tmp_path.name}"
    (tmp_path / f"{name}.py").write_text("VERSION = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield name
    sys.modules.pop(name, None)


def test_a_lazy_import_calls_back_once_at_its_first_use(library):
    seen, application = [], {}
    when_imported(library, lambda module: seen.append(module.VERSION))
    exec(f"lazy import {library} as library", application)
    assert importlib.util.find_spec(library) is not None
    assert seen == []

    exec("library.VERSION", application)
    importlib.reload(sys.modules[library])

    assert seen == [1]


def test_a_loaded_module_calls_back_at_once(library):
    seen = []
    module = importlib.import_module(library)

    when_imported(library, seen.append)

    assert seen == [module]


def test_a_missing_module_still_raises():
    when_imported("library_that_is_missing", pytest.fail)

    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("library_that_is_missing")
