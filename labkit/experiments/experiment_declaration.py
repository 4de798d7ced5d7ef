"""The declaration of an experiment, which each experiment's parameters.py assigns to `EXPERIMENT`.

The same folder holds runner.py, findings.py, summary.py, report.md, and the presets quick.yaml and sample.yaml. `make
generated` writes every list of experiments from these declarations.
"""

from __future__ import annotations

import importlib
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, cast

from labkit._internal import paths
from labkit._internal.names import LOAD_TEST
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.results.schema import IMPORTED, RECORDING, Block, LoadBlock

if TYPE_CHECKING:  # imports pandas, which the parameter modules must not load
    from labkit.analysis.report.run_summary import FindingsModule, SummaryModule


class _RunKind(ABC):
    """A kind of run, whose `package` holds findings.py, summary.py and report.md."""

    @property
    @abstractmethod
    def package(self) -> str: ...

    @property
    def findings(self) -> FindingsModule:
        return cast("FindingsModule", importlib.import_module(f"{self.package}.findings"))

    @property
    def summary_module(self) -> SummaryModule:
        return cast("SummaryModule", importlib.import_module(f"{self.package}.summary"))

    @property
    def report_template(self) -> Path:
        return Path(__file__).with_name(self.package.rpartition(".")[2]) / "report.md"


@dataclass(frozen=True)
class Experiment(_RunKind):
    """An experiment's parameter class, research question and other metadata, with access to its modules."""

    parameters: type[ServerParameters]
    question: str
    notebook: str
    """The file name of the lesson notebook that teaches this experiment. Only the course code opens that file."""
    duration: str
    """How long a run with the defaults takes on 2 cores, in words: `four minutes`."""
    key_parameters: tuple[str, ...]
    """The parameters that are shown in a list of runs."""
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


@dataclass(frozen=True)
class NonExperimentRunKind(_RunKind):
    """Metadata of runs that are not experiments: imports, load tests and recordings. Their code is in `folder`."""

    folder: str
    question: str
    key_parameters: tuple[str, ...]

    @property
    def package(self) -> str:
        return f"labkit.experiments.{self.folder}"


RUN_KINDS = {
    IMPORTED: NonExperimentRunKind("imported", "What do these requests show?", ("tool",)),
    LOAD_TEST: NonExperimentRunKind(
        "load_test", "How does this load perform?", ("workload", "on", "vus", "rate", "connections")
    ),
    RECORDING: NonExperimentRunKind("recording", "How did the cluster perform during this recording?", ("log",)),
}
