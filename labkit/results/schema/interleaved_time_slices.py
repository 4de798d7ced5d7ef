"""The result of loading several arms in short, alternating time slices."""

from typing import Annotated, Self

from pydantic import Field, model_validator

from labkit.results.schema.base import StoredModel

_Count = Annotated[int, Field(ge=0, lt=2**63)]
_Positive = Annotated[float, Field(ge=1e-9, allow_inf_nan=False)]


class ArmTimeSlices(StoredModel):
    """The results of one arm, summed over batches of consecutive time slices.

    Batch i covers the same period in every arm.
    """

    nodes: list[str]  # the nodes that served the arm
    connections: int  # the total over all nodes
    responses: list[_Count] = Field(min_length=1)  # correct responses in each batch
    seconds: list[_Positive]  # how long the arm was measured in each batch
    sqlstates: dict[str, _Count] = {}  # requests that failed, by SQLSTATE
    problems: dict[str, str] = {}  # the first error message for each SQLSTATE
    # The `memory_bytes` and `connections` of each node or container, read under load while only this arm was connected.
    # Empty if the arm could not be isolated. The samples of the time slices include the connections of all arms.
    solo_readings: dict[str, dict[str, float]] = {}

    @model_validator(mode="after")
    def _has_a_time_for_each_count(self) -> Self:
        if len(self.responses) != len(self.seconds):
            raise ValueError("`responses` and `seconds` must have the same length, one entry per batch")
        return self

    @property
    def rates(self) -> list[float]:
        """Requests per second in each batch."""
        return [responses / seconds for responses, seconds in zip(self.responses, self.seconds, strict=True)]

    @property
    def rate(self) -> float:
        """Requests per second over all batches."""
        return sum(self.responses) / sum(self.seconds)

    @property
    def errors(self) -> int:
        return sum(self.sqlstates.values())


class InterleavedResult(StoredModel):
    """The throughput of one workload on several arms, loaded alternately in short time slices, as totals by batch."""

    workload: str
    node_cpus: _Positive | None = None  # the CPU quota of each node; None: the nodes shared the machine's cores
    turn_s: float = Field(default=0.0, ge=0)  # the measured part of a time slice
    # If false, the time slices are the blocks that all of the workload's results come from. If true, they give only a
    # comparison of throughput. Releases up to 0.4 always measured them separately, and stored no blocks for them.
    separate: bool = True
    arms: dict[str, ArmTimeSlices] = {}  # empty if the measurement was skipped
    skipped: str = ""  # why the arms could not be interleaved

    @model_validator(mode="after")
    def _has_paired_batches(self) -> Self:
        if len({len(arm.seconds) for arm in self.arms.values()}) > 1:
            raise ValueError("all arms need the same number of batches")
        return self
