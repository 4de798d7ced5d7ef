"""The kind of a run, such as a load test or one of the experiments, decides which code summarizes the run."""

from __future__ import annotations

import importlib
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast, override

from labkit._internal import paths
from labkit._internal.names import LOAD_TEST
from labkit.results.schema import Scalar
from labkit.results.store import Run

if TYPE_CHECKING:  # imports pandas, which the parameter modules of the experiments must not load
    from labkit.analysis.report.run_summary import FindingsModule, SummaryModule


class RunKind(ABC):
    """A kind of run, whose `package` holds findings.py, summary.py and report.md."""

    question: str
    key_parameters: tuple[str, ...]
    """The parameters that are shown in a list of runs."""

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
        return paths.PACKAGE.parent.joinpath(*self.package.split("."), "report.md")

    @abstractmethod
    def list_parameters(self) -> list[dict[str, Any]]:
        """Return the name, default and meaning of each declared parameter."""

    @abstractmethod
    def find_changed_parameters(self, run: Run) -> dict[str, Scalar]:
        """Return the run's parameters that differ from their declared defaults."""

    @abstractmethod
    def build_rerun_command(self, run: Run) -> str:
        """Return the shell command that repeats the run; "" if there is none."""


@dataclass(frozen=True)
class NonExperimentRunKind(RunKind):
    """A load test, an import or a recording. It declares no parameters."""

    package_name: str
    question: str
    key_parameters: tuple[str, ...]

    @property
    def package(self) -> str:
        return self.package_name

    def list_parameters(self) -> list[dict[str, Any]]:
        return []

    @override
    def find_changed_parameters(self, run: Run) -> dict[str, Scalar]:
        return {}

    @override
    def build_rerun_command(self, run: Run) -> str:
        return ""


_LOAD_TEST_KIND = NonExperimentRunKind(
    "labkit.analysis.load_test", "How does this load perform?", ("workload", "on", "vus", "rate", "connections")
)


def get_run_kind(run: Run) -> RunKind:
    """Return the kind of a run. Raises BadInput if this labkit does not know it."""
    if run.experiment == LOAD_TEST:
        return _LOAD_TEST_KIND
    from labkit.experiments import catalogue  # a higher layer, which a load test does not need

    return catalogue.RUN_KINDS.get(run.experiment) or catalogue.get_experiment(run.experiment)
