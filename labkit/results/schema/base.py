"""The base class of all stored records, and the types and constants that they share."""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BaseModel, ConfigDict

from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.errors import BadInput

SCHEMA_VERSION = 2
"""The newest format version of a run's files. Increase it if a change makes new files unreadable to older versions."""

Status = Literal["started", "measured", "complete", "failed"]
STATUSES: tuple[Status, ...] = ("started", "measured", "complete", "failed")

State = Literal["running", "cut off", "complete", "failed"]
"""A run's state. Unlike the stored status, it also reflects whether a process is still executing the run."""


class TruthyVerdictString(str):
    """A verdict string that is truthy only if it equals `true`, so that it can be used in an `assert`."""

    def __bool__(self) -> bool:
        return self == "true"


Verdict = Annotated[Literal["true", "false", "unknown"], AfterValidator(TruthyVerdictString)]
VERDICT_DESCRIPTIONS: Mapping[Verdict, str] = {
    "true": "passed",
    "false": "found lost or wrong rows",
    "unknown": "has no verdict",
}
"""The display text of each audit verdict. `false` is not called "failed", as async replication may lose rows."""

OUTCOMES = ("ok", "fail", "unknown")
"""A request's outcome for its client. unknown: the connection died or the deadline passed before the response."""
WRITE_OUTCOMES = ("ok", "ok-with-warning", "fail", "unknown")
"""A transaction's outcome for its writer. ok-with-warning: the server warned that the commit may be local only."""


def _validate_replication_mode(text: str) -> str:
    """Return the mode. Raise ValueError unless it is spelled as `SyncReplicationSetting` prints it, such as `ANY 1`."""
    try:
        canonical = str(SyncReplicationSetting.parse(text))
    except BadInput as error:
        raise ValueError(error.reason) from error
    if canonical != text:
        raise ValueError(f"{text!r} must be written as {canonical!r}")
    return text


ReplicationMode = Annotated[str, AfterValidator(_validate_replication_mode)]
"""The replicas that commits wait for: async, FIRST k or ANY k."""

# The load generator's own SQLSTATEs use class LK, to distinguish them from those of servers.
DEADLINE_EXCEEDED = "LK001"  # no response arrived before the timeout, or before the load was stopped
SQLSTATE_DROPPED = "LK002"  # an open-loop request was not sent, because `max_in_flight` requests were already pending
SQLSTATE_WRONG_RESPONSE = "LK003"
SQLSTATE_LABKIT_KILLED = "LK006"  # no outcome was recorded, because labkit was killed first
SQLSTATE_UNEXPLAINED = (
    "LK007"  # a generator without per-request records, such as k6, counted a failure without a reason
)
CLIENT_TIMEOUT_SQLSTATES = (DEADLINE_EXCEEDED, "57014")  # `timeout_s` races with the server's statement_timeout.
ALL_TIMEOUT_SQLSTATES = (*CLIENT_TIMEOUT_SQLSTATES, "25P04", "LK504")
"""The failures whose waiting time counts as latency, because a time limit ended a request that would have taken longer.

25P04 is transaction_timeout, and LK504 is the HTTP status Gateway Timeout.
"""
POSSIBLE_TIMEOUT_SQLSTATES = (SQLSTATE_UNEXPLAINED, "55P03")  # lock_timeout and a failed NOWAIT share 55P03
CANNOT_CONNECT = "08001"  # libpq's code for a failure to connect
CONNECTION_LOST = "08006"


class StoredModel(BaseModel, Mapping[str, Any]):
    """An immutable piece of a run's stored data. It keeps unknown fields that a newer labkit has added.

    It also acts as a read-only dict of its JSON form, so `block["arm"]` and `pandas.DataFrame(run.blocks)` work.
    """

    model_config = ConfigDict(frozen=True, extra="allow", ser_json_inf_nan="constants")

    def with_changes(self, **changes: Any) -> Self:
        """Return a validated copy with some fields replaced. Raises pydantic.ValidationError."""
        return self.__class__.model_validate(self.as_json() | changes)

    def __getitem__(self, name: str) -> Any:
        if isinstance(verdict := vars(self).get(name), TruthyVerdictString):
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
        """Return the stored form: the fields that were set explicitly, under their JSON names."""
        return self.model_dump(mode="json", by_alias=True, exclude_unset=True)
