"""The lists in labkit's code, in its dependencies and in the scripts of CI."""

from __future__ import annotations

import re
from pathlib import Path

from generate.declared import experiments, folder, lessons
from generate.marks import Texts
from labkit.clusters.system.binaries import WHEEL_REQUIREMENT
from labkit.loadgen.routing.balancers.supported import BALANCERS

FILES = (
    ".ci/packages",
    ".ci/without-programs",
    "labkit/experiments/catalogue.py",
    "labkit/course/outline.py",
    "labkit/clusters/system/processes.py",
    "labkit/results/schema/run_record.py",
    "pyproject.toml",
    "slim/pyproject.toml",
)


def public_names(stub: Path) -> str:
    """The stub with the runner and the parameters of every experiment, in the order in which ruff has imports."""
    head, _, imports = stub.read_text(encoding="utf-8").partition("\n\n")
    lines = [
        line for line in imports.splitlines() if not re.match(r"from \.experiments\.\w+\.(runner|parameters) ", line)
    ]
    for each in experiments():
        for module, name in (("runner", each.entry_point or folder(each)), ("parameters", each.parameters.__name__)):
            lines.append(f"from .experiments.{folder(each)}.{module} import {name} as {name}")
    return "\n".join([head, "", *sorted(lines, key=lambda line: line.split()[1]), ""])


_OF_DEBIAN = [each for each in BALANCERS.values() if not each.in_package]

TEXTS: Texts = {
    "balancers' packages": lambda: f"wanted+=({' '.join(each.package for each in _OF_DEBIAN)})",
    "balancers' programs": lambda: f"hidden+=({' '.join(each.name for each in _OF_DEBIAN)})",
    "balancers' processes": lambda: "\n".join(f'"{name}",' for name in BALANCERS),
    "experiments": lambda: "\n".join(f'"{folder(each)}",' for each in experiments()),
    "lessons": lambda: "\n".join(f'"{lesson}",' for lesson in lessons()),
    "blocks": lambda: "\n".join(f'"{each.name}": {each.blocks.__name__},' for each in experiments()),
    "wheel of PostgreSQL": lambda: f'"{WHEEL_REQUIREMENT}",',
}
