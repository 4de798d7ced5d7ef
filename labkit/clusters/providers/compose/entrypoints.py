"""The hazards of starting a container again, according to its command and start-up scripts.

The scripts are read, never run. A command counts unless a condition shows that it runs only on the first start.
"""

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase

from labkit.clusters.providers.compose.project import read_environment
from labkit.clusters.providers.compose.start_programs import Action, StartReader
from labkit.clusters.providers.docker.engine import Container

COMMAND = "its command"
EMPTIES, DEMOTES, CLONES, UNJUDGED = Action.EMPTIES, Action.DEMOTES, Action.CLONES, Action.UNJUDGED
EXITS = Action.EXITS

_DESCRIPTIONS = {EMPTIES: "empties the data directory", DEMOTES: "creates standby.signal", CLONES: "runs pg_basebackup"}


@dataclass(frozen=True)
class StartHazard:
    """An `action` that may run at every start, caused by a `script`, by a `variable`, or else by the command.

    `uncertainty` names what labkit could not evaluate. `makes_replica` means that the start may also take a base
    backup or create standby.signal. `data_directory` is how the container's scripts can name that folder.
    """

    action: Action
    script: str = ""
    uncertainty: str = ""
    variable: str = ""
    makes_replica: bool = True
    data_directory: str = "$PGDATA"

    @property
    def source(self) -> str:
        return f"{self.variable}=slave" if self.variable else _describe_source(self.script)

    @property
    def may_change_data(self) -> bool:
        return self.action != EXITS

    def __str__(self) -> str:
        if self.action == EXITS:
            return f"{self.source} starts the server only if standby.signal exists"
        if self.uncertainty:
            return f"{self.source} {self.uncertainty}, and labkit cannot judge whether a start keeps the data"
        return f"{self.source} {_DESCRIPTIONS[self.action]} when the container starts"

    def describe_edit(self) -> str:
        """Return the edit after which the container can be restarted as a primary."""
        if self.variable:
            return f"once the node is promoted, change {self.source} to master before you restart it"
        if self.action == UNJUDGED:
            return f"make sure that {self.source} keeps existing data before you run `docker restart` yourself"
        if self.action == EXITS:
            return f"in {self.source}, test for PG_VERSION instead of standby.signal, which a promotion deletes"
        guard = f'if [ ! -s "{self.data_directory}/PG_VERSION" ]; then … fi'
        escape = "" if self.script or "$" not in guard else " (a Compose file needs $$ for $)"
        return f"in {self.source}, put the lines that prepare the data directory inside `{guard}`{escape}"


def find_hazard(container: Container, data_directory: str) -> StartHazard | None:
    """Return the worst hazard of starting a promoted server's container; None if there is none."""
    start = StartReader(container, data_directory)
    clones = any(words[0].endswith("pg_basebackup") for _, words in start.commands)
    makes_replica = clones or any(action == DEMOTES for action, _, _ in start.findings)
    environment = read_environment(container)
    folder = "$PGDATA" if environment.get("PGDATA") == data_directory else data_directory
    hazards = [StartHazard(*each, makes_replica=makes_replica, data_directory=folder) for each in start.findings]
    if "BITNAMI_APP_NAME" in environment:
        hazards += [StartHazard(DEMOTES, variable=name) for name in _list_replica_modes(container)]
    if start.starts_manager:
        hazards = [hazard for hazard in hazards if hazard.action == EMPTIES]
    if hazards:
        return min(hazards, key=lambda hazard: (hazard.action.value, bool(hazard.uncertainty)))
    if start.signal_test_scripts and (script := _find_standby_only_script(container, data_directory)) is not None:
        return StartHazard(EXITS, script, makes_replica=makes_replica, data_directory=folder)
    return None


def _find_standby_only_script(container: Container, data_directory: str) -> str | None:
    """Return the script whose test of standby.signal certainly keeps a promoted server from starting, or None.

    The script is empty for the container's command. A job that starts no standby either is not reported.
    """
    promoted = StartReader(container, data_directory, has_standby_signal=False)
    if promoted.reaches_server or promoted.findings:
        return None
    standby = StartReader(container, data_directory, has_standby_signal=True)
    may_start_another_way = bool(promoted.possible_launchers - standby.possible_launchers)
    if not standby.reaches_server or may_start_another_way:
        return None
    return next(reversed(promoted.signal_test_scripts), None)


def sets_up_replica(container: Container) -> bool:
    """Return whether any start, including the first, may create standby.signal, as `pg_basebackup -R` does."""
    start = StartReader(container)
    for _, (program, *words) in start.commands:
        patterns = ("-R*", "-[!-]*R*", "--write-recovery-conf") if program.endswith("pg_basebackup") else ()
        if any(fnmatchcase(word, pattern) for word in words for pattern in (*patterns, "*standby.signal")):
            return True
    return bool(_list_replica_modes(container))


def describe_setting_source(container: Container, setting: str) -> str:
    """Return "its command" or "its script …", whichever puts a setting on the server's command line."""
    commands = StartReader(container).commands
    return _describe_source(
        next((path for path, words in commands if setting in " ".join(words).replace("-", "_")), "")
    )


def list_mentioned_hosts(container: Container) -> set[str]:
    """Return the lower-case names that follow `-h` or `host=` in a container's commands and variables."""
    start = StartReader(container)
    lines = [*(" ".join(words) for _, words in start.commands), *start.assignments]
    return set(re.findall(r"(?:-h ?|host[= ])['\"]?([\w.-]+)", "\n".join(lines).lower()))


def _list_replica_modes(container: Container) -> list[str]:
    variables = read_environment(container)
    return [name for name, value in variables.items() if name.endswith("REPLICATION_MODE") and value == "slave"]


def _describe_source(script: str) -> str:
    return f"its script {script}" if script else COMMAND
