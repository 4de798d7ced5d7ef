"""What all records of a run have in common, and the words that several of them use."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BaseModel, ConfigDict

from labkit._internal.replication import Replication
from labkit.errors import BadInput

SCHEMA_VERSION = 1
"""The format version of run.json and the files beside it. It rises when older labkits could not read new files."""

Status = Literal["started", "measured", "complete", "failed"]
STATUSES: tuple[Status, ...] = ("started", "measured", "complete", "failed")

State = Literal["running", "cut off", "complete", "failed"]
"""What has become of a run: its status says how far it came, this also whether a process still drives it."""


class VerdictText(str):
    """A verdict: it equals its word, and is true only if that is `true`, so that it can be asserted."""

    def __bool__(self) -> bool:
        return self == "true"


Verdict = Annotated[Literal["true", "false", "unknown"], AfterValidator(VerdictText)]
VERDICT_WORDS: Mapping[Verdict, str] = {
    "true": "passed",
    "false": "found lost or wrong rows",
    "unknown": "has no verdict",
}
"""What is said of an audit with that verdict. `false` is not a failure where commits waited for no replica."""

OUTCOMES = ("ok", "fail", "unknown")
"""How a request ended for its client. unknown: the connection died, or the deadline passed, before the answer."""
WRITE_OUTCOMES = ("ok", "ok-with-warning", "fail", "unknown")
"""How a transaction ended for its writer. ok-with-warning: the server warned that the commit may be local only."""


def _replication_mode(words: str) -> str:
    """As `Replication` writes it. Raises ValueError."""
    try:
        written = str(Replication.parse(words))
    except BadInput as error:
        raise ValueError(error.reason) from error
    if written != words:
        raise ValueError(f"{words!r} is written {written!r}")
    return words


ReplicationMode = Annotated[str, AfterValidator(_replication_mode)]
"""Which replicas commits wait for: async, FIRST k or ANY k."""

# SQLSTATEs of the load generator itself, in class LK, which readers tell apart from those of servers.
DROPPED = "LK002"  # an open load's request that max_in_flight kept from being sent
WRONG_ANSWER = "LK003"
LAB_KILLED = "LK006"  # no outcome was recorded: the lab was killed first
UNEXPLAINED = "LK007"  # a generator without records of its own, as k6, counts it as failed and does not say why
CANNOT_CONNECT = "08001"  # libpq's, before there is a server that could say


class Record(BaseModel, Mapping[str, Any]):
    """Facts of a run. A record does not change, and keeps what a newer labkit has added to it.

    It is also what its part of a file is, a mapping: `block["arm"]`, `pandas.DataFrame(run.blocks)`.
    """

    model_config = ConfigDict(frozen=True, extra="allow", ser_json_inf_nan="constants")

    def changed(self, **changes: Any) -> Self:
        """A validated copy with other facts. Raises pydantic.ValidationError."""
        return self.__class__.model_validate(self.as_json() | changes)

    def __getitem__(self, name: str) -> Any:
        if isinstance(verdict := vars(self).get(name), VerdictText):
            return verdict
        fields = {info.alias: field for field, info in type(self).model_fields.items() if info.alias}
        return self.model_dump(mode="json", by_alias=True, include={fields.get(name, name)})[name]

    def __iter__(self) -> Iterator[str]:  # type: ignore[override]  # BaseModel gives pairs
        yield from (info.alias or field for field, info in type(self).model_fields.items())
        yield from self.model_extra or ()

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __or__(self, other: Mapping[str, Any]) -> dict[str, Any]:
        return {**self, **other}

    def __ror__(self, other: Mapping[str, Any]) -> dict[str, Any]:
        return {**other, **self}

    def as_json(self) -> dict[str, Any]:
        """What a file holds of it: what was said when it was made, by the names that files use."""
        return self.model_dump(mode="json", by_alias=True, exclude_unset=True)
