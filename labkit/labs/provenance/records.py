"""The record of the runs and parameters that one execution of a cell used. It is an invisible output of the cell."""

from pydantic import AwareDatetime, BaseModel

Conditions = frozenset[tuple[str, str]]
"""Parameters that shape a result, as pairs of a name and the text of its value."""


class RunReference(BaseModel, frozen=True):
    """A run that a cell used. A cell that is rerun measures a new run with the same `step`."""

    id: str
    step: str
    started: AwareDatetime
    conditions: Conditions = frozenset()


class CellRecord(BaseModel, frozen=True):
    """The runs that a cell measured, those that it read from other cells or from the store, and its parameters."""

    lab: int
    lab_started: AwareDatetime
    measured: frozenset[RunReference] = frozenset()
    read: frozenset[RunReference] = frozenset()
    conditions: Conditions = frozenset()
    is_parameter_cell: bool = False
    shows_date_of_runs: bool = False

    @property
    def runs(self) -> frozenset[RunReference]:
        return self.measured | self.read
