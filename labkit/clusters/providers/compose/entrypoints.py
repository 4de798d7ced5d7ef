"""What a container's command and start-up scripts do to a data directory that already has data.

The scripts are read, never run. A command counts unless a condition shows that it runs only on the first start.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

from labkit.clusters.providers.compose import servers
from labkit.clusters.providers.compose.project import read_environment
from labkit.clusters.providers.compose.shell_scripts import ScriptReader, strip_comments
from labkit.clusters.providers.docker.engine import Container, read_stat

COMMAND = "its command"
EMPTIES = "empties the data directory"
CLONES = "runs pg_basebackup"
DEMOTES = "creates standby.signal"

_MAX_SCRIPTS = 8
_PROGRAMS = ("sh", "bash", "ash", "postgres", "env", "tini", "gosu", "setpriv", "su-exec")
_SCRIPT_NAME = re.compile(r"[\w./-]+\.(?:ba)?sh\b")
_COMES_AND_GOES = re.compile(r"\.signal|recovery\.|backup_label|postmaster\.pid")


@dataclass(frozen=True)
class StartHazard:
    """An `action`, such as EMPTIES, that may run at every start. `source` is COMMAND, a script or a variable.

    `makes_replica` means that the start may also take a base backup or create standby.signal.
    """

    source: str
    action: str
    makes_replica: bool = True

    def __str__(self) -> str:
        return f"{self.source} {self.action} when the container starts"

    def describe_edit(self) -> str:
        """Return the edit after which the container can be restarted as a primary."""
        if "=" in self.source:
            return f"once the node is promoted, change {self.source} to master before you restart it"
        guard = 'if [ ! -s "$PGDATA/PG_VERSION" ]; then … fi'
        escape = " (a Compose file needs $$ for $)" if self.source == COMMAND else ""
        return f"in {self.source}, put the lines that prepare the data directory inside `{guard}`{escape}"


def read_scripts(container: Container) -> dict[str, str]:
    """Return the container's command, and the shell scripts that it names, directly or not, by their source."""
    words = [container.attrs["Path"], *container.attrs["Args"]]
    scripts = {COMMAND: "\n".join(words)}
    folders = ["", *read_environment(container).get("PATH", "").split(":")]
    names = [words[0], *(word for word in words[1:3] if re.fullmatch(r"\.?/\S+", word))]
    names = list(dict.fromkeys([*names, *_SCRIPT_NAME.findall(scripts[COMMAND])]))
    for name in names:  # grows while it is read
        if posixpath.basename(name) in _PROGRAMS or len(scripts) > _MAX_SCRIPTS:
            continue
        paths = [name] if "/" in name else [posixpath.join(folder, name) for folder in ("/usr/local/bin", *folders)]
        content = next(filter(None, (servers.read_small_file(container, path) for path in paths)), b"")
        if content and b"\0" not in content:
            scripts[f"its script {name}"] = text = strip_comments(content.decode(errors="replace"))
            names += [other for other in dict.fromkeys(_SCRIPT_NAME.findall(text)) if other not in names]
    return scripts


def read_configuration_text(container: Container) -> str:
    """Return a container's command, scripts and variables as one text."""
    return "\n".join([*read_scripts(container).values(), *map("=".join, read_environment(container).items())])


def list_mentioned_hosts(container: Container) -> set[str]:
    """Return the lower-case names that follow `-h` or `host=` in a container's command, scripts and variables."""
    return set(re.findall(r"(?:-h ?|host[= ])['\"]?([\w.-]+)", read_configuration_text(container).lower()))


def find_hazard(container: Container, data_directory: str) -> StartHazard | None:
    """Return the worst action that a start of the container may take on a promoted server's data; None if none."""
    environment = read_environment(container)
    if "BITNAMI_APP_NAME" in environment:
        modes = [name for name, value in environment.items() if name.endswith("REPLICATION_MODE") and value == "slave"]
        return StartHazard(f"{modes[0]}=slave", DEMOTES) if modes else None
    configuration = container.attrs["Config"]
    defaults = {"HOSTNAME": configuration["Hostname"], "PWD": configuration.get("WorkingDir") or "/"}
    return find_hazard_in_scripts(
        read_scripts(container), defaults | environment, data_directory, lambda path: bool(read_stat(container, path))
    )


def find_hazard_in_scripts(
    scripts: Mapping[str, str], environment: Mapping[str, str], data_directory: str, exists: Callable[[str], bool]
) -> StartHazard | None:
    """Return the worst action in the result of `read_scripts`; None if there is none, or if an HA manager starts."""

    def exists_at_restart(path: str) -> bool | None:
        return None if not re.fullmatch(r"/[^$*]*", path) or _COMES_AND_GOES.search(path) else exists(path)

    hazards, reached, reader = [], "", ScriptReader(environment, exists_at_restart)
    for source, script in scripts.items():
        if source == COMMAND or source.rpartition(" ")[2] in reached:
            for command in reader.list_commands(script):
                reached += f"{command}\n"
                actions = _list_actions(command, data_directory, reader.variables.get("PWD", "/"))
                hazards += [StartHazard(source, action) for action in actions]
    if not hazards or re.search(r"\b(patroni|pg_autoctl|stolon-keeper)\s", reached):
        return None
    worst = min(hazards, key=lambda hazard: (EMPTIES, DEMOTES, CLONES).index(hazard.action))
    return replace(worst, makes_replica=any(hazard.action != EMPTIES for hazard in hazards))


def _list_actions(command: str, data_directory: str, working_directory: str) -> Iterator[str]:
    command = re.sub(r"\becho [^&|>]*", "", command)
    for match in re.finditer(r"\brm ([^&|>]*)|\bfind (\S+) .*(?:-delete|\brm\b)", command):
        for word in (match[1] or match[2] or "").split():
            path = posixpath.join(working_directory, word).rstrip("/*.")
            is_unknown_folder = "$" in path and re.search(r"-\w*[rR]|find", match[0])
            if is_unknown_folder or f"{data_directory}/".startswith(f"{path}/"):
                yield EMPTIES
    if re.search(r"(?:\b(?:touch|cp|install) [^&|]*|> ?\S*)standby\.signal", command):
        yield DEMOTES
    if re.search(r"\bpg_basebackup +[-$]", command):
        yield CLONES
