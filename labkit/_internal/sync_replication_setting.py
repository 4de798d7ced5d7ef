"""A class that holds the values of synchronous_standby_names and synchronous_commit together."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, cast, get_args

from labkit._internal.number_formatting import format_quantity
from labkit._internal.numpy_values import unwrap_numpy_fields
from labkit.errors import BadInput

StandbySelectionMode = Literal["off", "FIRST", "ANY"]
SyncCommitLevel = Literal["off", "local", "remote_write", "on", "remote_apply"]
MODES = get_args(StandbySelectionMode)
LEVELS = get_args(SyncCommitLevel)
REMOTE_LEVELS = LEVELS[2:]
ASYNC = "async"
"""The text form of mode `off`, in which commits wait for no replica."""


@dataclass(frozen=True, eq=False)
class SyncReplicationSetting(str):
    """A synchronous replication setting. Its string value, such as `ANY 1`, does not include synchronous_commit.

    Attributes:
        mode: the replicas that a commit waits for: none (`off`), the first `k` connected (`FIRST`), or any `k` (`ANY`).
        level: the value of synchronous_commit.
    """

    mode: StandbySelectionMode = "off"
    k: int = 1
    level: SyncCommitLevel = "on"

    def __new__(cls, mode: str = "off", k: int = 1, level: str = "on") -> SyncReplicationSetting:
        del level
        return super().__new__(cls, ASYNC if mode == "off" else f"{mode} {k}")

    def __post_init__(self) -> None:
        unwrap_numpy_fields(self, "k")

    def __getnewargs__(self) -> tuple[str, int, str]:  # type: ignore[override]
        return self.mode, self.k, self.level

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, str):
            return NotImplemented
        return str.__eq__(self, other) and (not isinstance(other, SyncReplicationSetting) or self.level == other.level)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__

    @classmethod
    def from_arguments(cls, mode: StandbySelectionMode | str, k: int, level: SyncCommitLevel) -> SyncReplicationSetting:
        """Build the setting from the arguments of `Cluster.synchronous`. `mode` may also be `ANY 1` or `async`."""
        has_count = isinstance(mode, str) and (mode == ASYNC or " " in mode) and k == 1
        return cls.parse(mode, level) if has_count else cls(cast("StandbySelectionMode", mode), k, level)

    @classmethod
    def parse(cls, text: str, level: str = "on") -> SyncReplicationSetting:
        """Parse `off`, `async`, `FIRST 1` or `ANY 2`. Raises BadInput."""
        match = re.fullmatch(r"\s*(?:(off|async)|(FIRST|ANY)\s+(\d+))\s*", text, re.IGNORECASE)
        if match is None:
            raise BadInput(f"{text!r} is not a replication mode; there are: {ASYNC}, FIRST k, ANY k")
        parsed = cls("off") if match[1] else cls(match[2].upper(), int(match[3]))  # type: ignore[arg-type]
        return cls(parsed.mode, parsed.k, level)  # type: ignore[arg-type]

    @classmethod
    def from_standby_names(cls, names: str, level: str = "on") -> SyncReplicationSetting:
        """Parse any value of synchronous_standby_names, whether or not labkit set it. Raises BadInput.

        As in PostgreSQL, a bare list is FIRST 1, and `2 (…)` is FIRST 2.
        """
        if not names.strip():
            return cls.parse("off", level)
        prefix, parenthesis, _ = names.partition("(")
        method = prefix.strip() if parenthesis else "FIRST 1"
        return cls.parse(f"FIRST {method}" if method.isdigit() else method, level)

    def with_level(self, level: SyncCommitLevel) -> SyncReplicationSetting:
        """Return a copy with another synchronous_commit level."""
        return replace(self, level=level)

    @property
    def guaranteed_replicas(self) -> int:
        """The number of replicas that are guaranteed to have an acknowledged commit."""
        return self.k if self.mode != "off" and self.level in REMOTE_LEVELS else 0

    def format_standby_names(self, replicas: Sequence[str]) -> str:
        """Return the value of synchronous_standby_names for these replicas."""
        return "" if self.mode == "off" else f"{self.mode} {self.k} ({', '.join(replicas)})"

    def expected_sync_states(self, replicas: Sequence[str]) -> dict[str, str]:
        """Return the expected pg_stat_replication.sync_state of connected replicas, given in priority order."""
        if self.mode == "off":
            return dict.fromkeys(replicas, "async")
        if self.mode == "ANY":
            return dict.fromkeys(replicas, "quorum")
        return {name: "sync" if position < self.k else "potential" for position, name in enumerate(replicas)}

    def check_satisfiable(
        self,
        replicas: int,
        down: Sequence[str] = (),
        cut: Sequence[str] = (),
        cascaded: Sequence[str] = (),
        *,
        disconnected: Sequence[str] = (),
        not_streaming: Sequence[str] = (),
        frozen: Sequence[str] = (),
    ) -> None:
        """Raise BadInput if the setting is invalid, or if commits would wait for more replicas than are available.

        `replicas` is the number of available replicas. `down`, `cut` and `cascaded` name the stopped, the partitioned
        and the cascaded ones, for the error message. The keyword arguments name the other unavailable replicas.
        """
        problems = []
        if self.mode not in MODES:
            problems.append(f"mode: {self.mode!r} is not among {', '.join(MODES)}")
        if self.level not in LEVELS:
            problems.append(f"level: {self.level!r} is not among {', '.join(LEVELS)}")
        if isinstance(self.k, bool) or not isinstance(self.k, int):
            problems.append(f"k: {self.k!r} is not a whole number")
        elif self.mode != "off" and self.k < 1:
            problems.append(f"k: {self.k} is out of range, it must be at least 1")
        elif self.mode != "off" and self.k > replicas:
            not_acknowledging = [*disconnected, *frozen, *not_streaming]
            available = _describe_available_replicas(replicas, down, cut, cascaded, not_acknowledging)
            fixes = _list_ways_to_gain_replicas(down, cut, cascaded, disconnected, frozen, not_streaming)
            excess = f"{self.mode} {self.k} asks for more than the {available}"
            problems.append(f"k: {excess}; no commit would complete. Lower k, or {', or '.join(fixes)}")
        if problems:
            raise BadInput(problems, subject="synchronous replication")


def _describe_available_replicas(
    count: int, down: Sequence[str], cut: Sequence[str], cascaded: Sequence[str], not_acknowledging: Sequence[str]
) -> str:
    """Describe the available replicas by what sets them apart from the others, as in "2 replicas that run"."""
    if cascaded:
        direct = format_quantity(count, "available direct standby")
        return f"{direct} (a cascaded replica cannot acknowledge commits: {', '.join(cascaded)})"
    if not_acknowledging:
        return format_quantity(count, "streaming replica")
    if cut:
        return f"{format_quantity(count, 'replica')} reachable from the primary"
    if down:
        return format_quantity(count, "replica that runs", "replicas that run")
    return format_quantity(count, "replica there is", "replicas there are")


def _list_ways_to_gain_replicas(
    down: Sequence[str],
    cut: Sequence[str],
    cascaded: Sequence[str],
    disconnected: Sequence[str],
    frozen: Sequence[str],
    not_streaming: Sequence[str],
) -> list[str]:
    """List the actions that would let more replicas acknowledge commits."""
    fixes = []
    if cut:
        fixes.append(f"heal the partition between the primary and {', '.join(cut)}")
    elif down:
        fixes.append(f"start {', '.join(down)}")
    if cascaded:
        fixes.append(f"repoint {', '.join(cascaded)} to the primary")
    fixes += [f"reconnect {name}" for name in disconnected]
    fixes += [f"resume {name}" for name in frozen]
    fixes += [f"see in its log why {name} runs but does not stream from the primary" for name in not_streaming]
    return fixes or ["add replicas"]


def choose_strictest_setting(settings: Sequence[SyncReplicationSetting]) -> SyncReplicationSetting:
    """Return the most durable of these synchronous replication settings, or `off` if the list is empty.

    Settings rank by `guaranteed_replicas`, then by `k` (the number in synchronous_standby_names), then by
    synchronous_commit. The first of equal settings wins. `k` matters even if synchronous_commit is `off` or `local`,
    because a session may raise synchronous_commit for itself, and its commits then wait for `k` replicas.
    """

    def rank_by_durability(setting: SyncReplicationSetting) -> tuple[int, int, int]:
        return setting.guaranteed_replicas, 0 if setting.mode == "off" else setting.k, LEVELS.index(setting.level)

    strictest = max(settings, key=rank_by_durability, default=SyncReplicationSetting("off"))
    # If the chosen setting has synchronous_commit = off but another one waits for the local WAL flush, use `local`, so
    # that the result is no weaker than any of the settings.
    any_flushes_wal = any(setting.level != "off" for setting in settings)
    return strictest.with_level("local") if strictest.level == "off" and any_flushes_wal else strictest


def list_standby_names(standby_names: str) -> list[str]:
    """Return the names in a value of synchronous_standby_names, without their quotation marks."""
    tokens = re.findall(r'"(?:[^"]|"")*"|[^\s,()"]+|\(', standby_names)
    names = tokens[tokens.index("(") + 1 :] if "(" in tokens else tokens
    return [name[1:-1].replace('""', '"') if name.startswith('"') else name for name in names]
