"""Derivation of a cell's record from its code, the notebook's variables and the runs that it has measured."""

import datetime as dt
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from labkit.analysis.notebook_figures import SERIES_NAMES
from labkit.labs.lab_parameters import LAB_PARAMETERS
from labkit.labs.provenance.records import CellRecord, Conditions, RunReference
from labkit.labs.provenance.variables import Statement, find_held_runs, parse_statements
from labkit.results.store import Run


@dataclass
class Execution:
    """One execution of a cell. `opened` has the runs that the job took from the run store."""

    statements: Sequence[Statement]
    is_lab_cell: bool
    measured: list[Run] = field(default_factory=list)
    opened: list[Run] = field(default_factory=list)
    shows_conditions: bool = False

    @property
    def reads(self) -> set[str]:
        return {name for statement in self.statements if not statement.function for name in statement.reads}

    @property
    def assigns(self) -> set[str]:
        return {name for statement in self.statements for name in statement.assigns}


@dataclass(frozen=True)
class _Assignment:
    """The runs that a variable was computed from. They apply as long as its value has the same `id()`."""

    value_id: int
    runs: frozenset[RunReference]


class Tracer:
    """Follows the runs of a lab through its variables. The lab's cells need no call for this."""

    def __init__(self, lab: int, namespace: Mapping[str, Any]) -> None:
        self.lab, self._namespace, self._parameters = lab, namespace, LAB_PARAMETERS[lab]
        self._assignments: dict[str, _Assignment] = {}
        self._reads_by_function: dict[str, frozenset[str]] = {}
        self._conditions_by_run: dict[str, Conditions] = {}
        self.restart()

    def restart(self) -> None:
        """Record the parameters with which the lab starts."""
        self.started = dt.datetime.now(dt.UTC)
        if self._parameters.can_resume:  # It opens its earlier runs again, and itself warns of changed conditions.
            self._conditions_by_run.clear()
        self._initial_values = self._read_values()
        self._last_used_values = dict(self._initial_values)
        history = reversed(self._namespace.get("In", ()))
        self._parameter_code = next((code for code in history if self.is_parameter_cell(code)), "")

    def is_parameter_cell(self, code: str) -> bool:
        assigned = {name for statement in parse_statements(code) for name in statement.assigns}
        return assigned >= {"cluster_name", *self._initial_values}

    def trace_parameter_cell(self, code: str) -> CellRecord:
        """Return the record of the parameter cell, which has its values only if it was edited since the start."""
        is_edited = code.strip() != self._parameter_code.strip()
        conditions = frozenset(self._read_values().items() if is_edited else ())
        return CellRecord(lab=self.lab, lab_started=self.started, conditions=conditions, is_parameter_cell=True)

    def trace(self, execution: Execution) -> CellRecord:
        """Return the record of any other cell, and remember what its variables were computed from."""
        self._reads_by_function |= {each.function: each.reads for each in execution.statements if each.function}
        conditions = self._find_conditions(execution)
        self._conditions_by_run |= {run.id: conditions for run in execution.measured}
        measured = self._refer_to(execution.measured)
        read = self._follow_variables(execution)
        if measured and execution.is_lab_cell:
            self._assign(self._parameters.variables_changed_by_load, measured)
        return CellRecord(
            lab=self.lab,
            lab_started=self.started,
            measured=measured,
            read=read - measured,
            conditions=conditions,
            shows_date_of_runs=execution.shows_conditions and not self._parameters.can_resume,
        )

    def _read_values(self) -> dict[str, str]:
        values = self._parameters.select_conditions(self._namespace)
        return {name: _format_value(value) for name, value in values.items()}

    def _find_conditions(self, execution: Execution) -> Conditions:
        if execution.shows_conditions:
            return frozenset(self._initial_values.items())
        names, values = execution.reads, self._read_values()
        if execution.measured:
            names = self._add_reads_of_functions(names)
        used = {name: values[name] for name in names & values.keys()}
        if execution.is_lab_cell:
            self._last_used_values |= used
        if execution.measured:
            setup = self._last_used_values.keys() & self._parameters.setup_parameters
            used |= {name: self._last_used_values[name] for name in setup}
            used |= {name: value for name, value in self._read_load_options(execution).items() if name in values}
        return frozenset(used.items())

    def _add_reads_of_functions(self, names: set[str]) -> set[str]:
        """Add the variables that the named functions read, also through the functions that they call."""
        added = {name for function in names for name in self._reads_by_function.get(function, ())} - names
        return self._add_reads_of_functions(names | added) if added else names

    def _read_load_options(self, execution: Execution) -> dict[str, str]:
        """Return the parameters as the cell's runs recorded them, since a student may have edited the call.

        A parameter that differs between these runs is swept, and so is no condition of the page.
        """
        names = [name for variable in execution.assigns for name in self._parameters.load_options.get(variable, ())]
        recorded = [run.parameters for run in execution.measured]
        values = {name: {_format_value(each[name]) for each in recorded if name in each} for name in names}
        return {name: distinct.pop() for name, distinct in values.items() if len(distinct) == 1}

    def _follow_variables(self, execution: Execution) -> frozenset[RunReference]:
        """Return the runs that a cell has read. A student's cell counts only those in the lab's own variables."""
        read = frozenset(_refer_to_run(run, frozenset()) for run in execution.opened)
        for statement in execution.statements:
            if statement.function:
                continue
            names = [name for name in statement.reads if execution.is_lab_cell or self._has_lab_value(name)]
            runs = frozenset(run for name in names for run in self._find_runs(name))
            if execution.is_lab_cell:
                self._assign(statement.assigns, runs)
            read |= runs
        return read

    def _assign(self, names: Iterable[str], runs: frozenset[RunReference]) -> None:
        for name in names:
            value = self._namespace.get(name)
            self._assignments[name] = _Assignment(id(value), frozenset() if value is None else runs)

    def _has_lab_value(self, name: str) -> bool:
        return name in self._assignments and self._assignments[name].value_id == id(self._namespace.get(name))

    def _find_runs(self, name: str) -> frozenset[RunReference]:
        if held := self._refer_to(find_held_runs(self._namespace.get(name))):
            return held
        return self._assignments[name].runs if self._has_lab_value(name) else frozenset()

    def _refer_to(self, runs: Iterable[Run]) -> frozenset[RunReference]:
        return frozenset(_refer_to_run(run, self._conditions_by_run.get(run.id, frozenset())) for run in runs)


def _refer_to_run(run: Run, conditions: Conditions) -> RunReference:
    started = dt.datetime.fromisoformat(run.record.epoch.utc)
    return RunReference(id=run.id, step=_name_step(run), started=started, conditions=conditions)


def _name_step(run: Run) -> str:
    """Return what distinguishes a run from the lab's other runs, whatever its parameters are."""
    label = "" if SERIES_NAMES.get(run.label) == "" else run.label  # lab 2's label has the parameter `mode`
    quota = "quota" if any(result.node_cpus for result in run.record.interleaved) else ""
    parts = [run.parameters.get("workload"), run.parameters.get("on"), label, quota]
    return ", ".join(str(part) for part in parts if part)


def _format_value(value: object) -> str:
    return str(value).removesuffix(".0")
