"""Threads can import a store's client at the same time."""

import re
from pathlib import Path

import celeriac


def test_redis_package_is_imported_before_its_modules():
    # Importing `redis.backoff` locks it and then waits for `redis`, whose importer in another thread needs that lock.
    first_imports = {
        path.name + " " + path.parent.name: found[1]
        for path in Path(celeriac.__file__).parent.rglob("*.py")
        if (found := re.search(r"^ *(?:from|import) (redis\b[\w.]*)", path.read_text(), re.MULTILINE))
    }
    assert first_imports
    assert {name: module for name, module in first_imports.items() if module != "redis"} == {}
