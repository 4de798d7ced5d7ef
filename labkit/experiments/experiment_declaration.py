"""The declaration of an experiment, which each experiment's parameters.py assigns to `EXPERIMENT`.

The same folder holds runner.py, findings.py, summary.py, report.md, and the presets quick.yaml and sample.yaml. `make
generated` writes every list of experiments from these declarations.
"""

import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from labkit._internal import paths
from labkit.analysis.run_kinds import RunKind
from labkit.kit.parameters import sensitive_parameters
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results import recorded_options
from labkit.results.schema import Block, LoadBlock, Scalar
from labkit.results.store import Run


@dataclass(frozen=True)
class Experiment(RunKind):
    """An experiment's parameter class, research question and other metadata, with access to its modules."""

    parameters: type[ServerParameters]
    question: str
    notebook: str
    """The file name of the lesson notebook that teaches this experiment. Only the course code opens that file."""
    duration: str
    """How long a run with the defaults takes on 2 cores, in words: `four minutes`."""
    key_parameters: tuple[str, ...]
    blocks: type[Block] = LoadBlock
    entry_point: str = ""
    """The name of the function in runner.py that runs the experiment; empty if it is named like the folder."""

    @property
    def name(self) -> str:
        return self.parameters.experiment

    @property
    def package(self) -> str:
        return self.parameters.__module__.removesuffix(".parameters")

    @property
    def notebook_path(self) -> Path:
        return paths.notebooks_folder() / self.notebook

    @property
    def default_parameters(self) -> dict[str, Scalar]:
        return {row["name"]: row["default"] for row in self.list_parameters()}

    def list_parameters(self) -> list[dict[str, Any]]:
        return self.parameters.table()

    def find_changed_parameters(self, run: Run) -> dict[str, Scalar]:
        """Return the run's parameters that differ from their defaults, omitting any that labkit no longer has."""
        defaults, options = self.default_parameters, recorded_options.read_options(run)
        recorded = {name: value for name, value in options.items() if name in defaults and name != "run_id"}
        # labkit never records parameters that hold shell commands, so someone else put any such value into run.json.
        # Mask it, because these parameters go into the rerun command, which users paste into a shell.
        recorded |= {
            name: sensitive_parameters.NOT_RECORDED
            for name in sensitive_parameters.COMMAND_PARAMETERS
            if recorded.get(name)
        }
        return {name: value for name, value in recorded.items() if value != defaults[name]}

    def build_rerun_command(self, run: Run) -> str:
        """Return the `labkit run` command that repeats the run with the same parameters and label."""
        words = ["labkit", "run", run.experiment]
        for name, value in self.find_changed_parameters(run).items():
            words += ["-p", f"{name}={value}"]
        if run.label:
            words += ["--label", run.label]
        return shlex.join(words)
