"""The record with which an experiment declares itself, as `EXPERIMENT` in the parameters.py of its folder.

Beside that module lie drive.py, findings.py, answer.py, report.md, and the presets quick.yaml and sample.yaml.
`make generated` writes every list of experiments from these records.
"""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, cast

from labkit._internal import paths
from labkit._internal.names import LOAD_TEST
from labkit.experiments.server_parameters import OnServers
from labkit.results.schema import IMPORTED, Block, LoadBlock

if TYPE_CHECKING:  # with pandas, which parameters do without
    from labkit.analysis.report.findings import Answers, Findings


@dataclass(frozen=True)
class Experiment:
    """One kind of run."""

    parameters: type[OnServers]
    question: str
    notebook: str
    """The file name of the lesson that teaches it. Only the course opens that file."""
    duration: str
    """How long a run with the defaults takes on 2 cores, in words: `four minutes`."""
    key_parameters: tuple[str, ...]
    """Those that a list of runs shows."""
    blocks: type[Block] = LoadBlock
    drive: str = ""
    """The function of drive.py that makes a run, unless it has the folder's name."""

    @property
    def name(self) -> str:
        return self.parameters.experiment

    @property
    def package(self) -> str:
        return self.parameters.__module__.removesuffix(".parameters")

    @property
    def findings(self) -> Findings:
        return cast("Findings", importlib.import_module(f"{self.package}.findings"))

    @property
    def answers(self) -> Answers:
        return cast("Answers", importlib.import_module(f"{self.package}.answer"))

    @property
    def notebook_path(self) -> Path:
        return paths.notebooks() / self.notebook

    @property
    def report_template(self) -> Path:
        return Path(__file__).with_name(self.package.rpartition(".")[2]) / "report.md"


@dataclass(frozen=True)
class RunKind:
    """Stands in for an Experiment for the runs that no experiment makes. `folder` has their report.md."""

    folder: str
    question: str
    key_parameters: tuple[str, ...]

    @property
    def report_template(self) -> Path:
        return Path(__file__).with_name(self.folder) / "report.md"

    @property
    def findings(self) -> Findings:
        return cast("Findings", importlib.import_module(f"labkit.experiments.{self.folder}.findings"))

    @property
    def answers(self) -> Answers:
        return cast("Answers", importlib.import_module(f"labkit.experiments.{self.folder}.answer"))


RUN_KINDS = {
    IMPORTED: RunKind("imported", "What do these requests show?", ("tool",)),
    LOAD_TEST: RunKind("kit", "How does this load perform?", ("workload", "on", "vus", "rate", "connections")),
}
