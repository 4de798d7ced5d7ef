"""The generated lists in labkit's source code, its pyproject.toml files and the CI scripts."""

import re
from pathlib import Path

from generate.declarations import folder_name_of, list_lessons, load_experiments
from generate.regions import Renderers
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


def render_public_stub(stub: Path) -> str:
    """Return the type stub with imports of every experiment's runner and parameter class, sorted as ruff does."""
    head, _, imports = stub.read_text(encoding="utf-8").partition("\n\n")
    lines = [
        line for line in imports.splitlines() if not re.match(r"from \.experiments\.\w+\.(runner|parameters) ", line)
    ]
    for experiment in load_experiments():
        for module, name in (
            ("runner", experiment.entry_point or folder_name_of(experiment)),
            ("parameters", experiment.parameters.__name__),
        ):
            lines.append(f"from .experiments.{folder_name_of(experiment)}.{module} import {name} as {name}")
    return "\n".join([head, "", *sorted(lines, key=lambda line: line.split()[1]), ""])


_DEBIAN_BALANCERS = [balancer for balancer in BALANCERS.values() if not balancer.in_package]

RENDERERS: Renderers = {
    "balancers' packages": lambda: f"wanted+=({' '.join(balancer.package for balancer in _DEBIAN_BALANCERS)})",
    "balancers' programs": lambda: f"hidden+=({' '.join(balancer.name for balancer in _DEBIAN_BALANCERS)})",
    "balancers' processes": lambda: "\n".join(f'"{name}",' for name in BALANCERS),
    "experiments": lambda: "\n".join(f'"{folder_name_of(experiment)}",' for experiment in load_experiments()),
    "lessons": lambda: "\n".join(f'"{lesson}",' for lesson in list_lessons()),
    "blocks": lambda: "\n".join(
        f'"{experiment.name}": {experiment.blocks.__name__},' for experiment in load_experiments()
    ),
    "wheel of PostgreSQL": lambda: f'"{WHEEL_REQUIREMENT}",',
}
