"""The playground's start-up options: switches, quests, HA manager and port. Imports no server code.

A switch is a multiple-choice setting in the UI. A quest is a guided task, such as losing an order.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from labkit._internal.sync_replication_setting import StandbySelectionMode, SyncCommitLevel, SyncReplicationSetting
from labkit.errors import BadInput

MANAGERS = ("patroni",)


@dataclass(frozen=True)
class MultipleChoiceSetting:
    """A multiple-choice setting in the playground's UI.

    `values` maps each option to its text. The UI shows `label` and that text as one sentence: the label "Readers query"
    is followed by "the replicas", for example.
    """

    name: str
    label: str
    values: Mapping[str, str]
    default: str


SWITCHES = (
    MultipleChoiceSetting(
        "confirm",
        "An order is acknowledged by",
        {"primary": "the primary", "any": "primary + any replica", "first": "primary + first replica"},
        "primary",
    ),
    MultipleChoiceSetting(
        "stored", "once it is", {"memory": "in memory", "disk": "on disk", "visible": "visible"}, "disk"
    ),
    MultipleChoiceSetting(
        "distance",
        "The replicas are in",
        {"room": "the same room", "country": "the same country", "continent": "another continent"},
        "continent",
    ),
    MultipleChoiceSetting("readers", "Readers query", {"copies": "the replicas", "primary": "the primary"}, "copies"),
)
DELAY_MS = {"room": 0.0, "country": 8.0, "continent": 100.0}
"""The one-way network delay for each option of the UI's `distance` setting."""
DEFAULT_QUESTS = ("lose", "keep", "wait", "split", "mend")
QUESTS = (*DEFAULT_QUESTS, "behind", "past", "fresh")

_MODES: Mapping[str, StandbySelectionMode] = {"primary": "off", "any": "ANY", "first": "FIRST"}
_SYNC_COMMIT_LEVELS: Mapping[str, SyncCommitLevel] = {"memory": "remote_write", "disk": "on", "visible": "remote_apply"}


@dataclass(frozen=True)
class PlaygroundSettings:
    """The value of each multiple-choice UI setting (switch), and the guided tasks (quests) to show, in order."""

    switches: Mapping[str, str] = field(default_factory=lambda: {switch.name: switch.default for switch in SWITCHES})
    quests: tuple[str, ...] = DEFAULT_QUESTS

    @classmethod
    def from_options(cls, quests: str | Iterable[str] | None = None, **switches: object) -> PlaygroundSettings:
        """Validate and build the settings. Raises BadInput listing all problems.

        `quests` may be a comma-separated string. Any argument that is None gets its default.
        """
        known = {switch.name: switch for switch in SWITCHES}
        given = {name: value for name, value in switches.items() if value is not None or name not in known}
        problems = []
        for name, value in given.items():
            if name not in known:
                problems.append(f"{name}: there is no such switch; there are {', '.join(known)}")
            elif not isinstance(value, str) or value not in known[name].values:
                problems.append(f"{name}: {value!r} is not among {', '.join(known[name].values)}")
        if isinstance(quests, str):
            quests = quests.replace(",", " ").split()
        names = list(quests) if isinstance(quests, Iterable) else list(DEFAULT_QUESTS) if quests is None else [quests]
        problems += [f"quests: {name!r} is not among {', '.join(QUESTS)}" for name in names if name not in QUESTS]
        if problems:
            raise BadInput(problems, subject="playground")
        chosen = {name: str(given.get(name, switch.default)) for name, switch in known.items()}
        return cls(chosen, tuple(dict.fromkeys(names)))


def derive_sync_replication_setting(switches: Mapping[str, str]) -> SyncReplicationSetting:
    """Return the synchronous replication setting that the user's choices in the UI (`switches`) select.

    With asynchronous replication, the choices "on disk" and "visible" both give synchronous_commit = on, because a
    commit that is flushed on the primary is also visible there.
    """
    mode, stored = _MODES[switches["confirm"]], switches["stored"]
    if mode == "off":
        return SyncReplicationSetting(mode, 1, "off" if stored == "memory" else "on")
    return SyncReplicationSetting(mode, 1, _SYNC_COMMIT_LEVELS[stored])


@dataclass(frozen=True)
class PlaygroundStartupOptions:
    """The user's options, validated before any server starts. Raises BadInput listing all problems."""

    switches: Mapping[str, str]
    quests: Sequence[str] | None = None
    manager: str | None = None
    port: int | None = None

    def __post_init__(self) -> None:
        problems = []
        try:
            self.to_settings()
        except BadInput as error:
            problems += error.problems
        if self.manager is not None and self.manager not in MANAGERS:
            known = " or ".join(map(repr, MANAGERS))
            problems.append(f"manager: {self.manager!r} is not {known}; omit it to promote replicas yourself")
        if self.port is not None and not (type(self.port) is int and 0 <= self.port <= 65535):
            problems.append(f"port: {self.port!r} is not a number from 1 to 65535, or 0 for a free one")
        if problems:
            raise BadInput(problems, subject="playground")

    def to_settings(self) -> PlaygroundSettings:
        return PlaygroundSettings.from_options(quests=self.quests, **self.switches)
