"""A class name means one thing, so that a search for it finds that thing."""

from __future__ import annotations

import re
from collections import defaultdict
from pathlib import Path

import labkit


def test_every_class_name_is_defined_once() -> None:
    root, places = Path(labkit.__file__).parent, defaultdict(list)
    for file in root.rglob("*.py"):
        for name in re.findall(r"^ *class (\w+)[(:]", file.read_text(encoding="utf-8"), re.MULTILINE):
            places[name].append(str(file.relative_to(root)))
    assert places
    assert {name: files for name, files in places.items() if len(files) > 1} == {}
