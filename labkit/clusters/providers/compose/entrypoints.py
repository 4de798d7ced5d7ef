"""What a container's command and start-up scripts do to a data directory that already has data.

The scripts are read, never run. A command counts unless a condition shows that it runs only on the first start.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from labkit.clusters.providers.compose import servers
from labkit.clusters.providers.compose.project import read_environment
from labkit.clusters.providers.docker.engine import Container

COMMAND = "its command"
EMPTIES = "empties the data directory"
CLONES = "runs pg_basebackup"
DEMOTES = "creates standby.signal"

_MAX_SCRIPTS = 8
_MAX_CALL_DEPTH = 4
_PROGRAMS = ("sh", "bash", "ash", "postgres", "env", "tini", "gosu", "setpriv", "su-exec")
_SCRIPT_NAME = re.compile(r"[\w./-]+\.(?:ba)?sh\b")
_COMMENT = re.compile(r"(?m)(?:^|(?<=\s))#.*")
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?[-=]([^{}]*)|:?\?[^{}]*)?\})")
_FUNCTION = re.compile(r"(?ms)^([ \t]*)(?:function +)?(\w+) *(?:\(\))?\s*\{(?:([^\n]*;) *\}[ \t]*$|(.*?)^\1\})")
_KEYWORD = re.compile(r"\s*(?:(?:then|do|else)(?:\s+|$))?")
_FILE_TEST = re.compile(r"(! )?(?:\[\[?|test) (! )?(?:-[defs] \S+|(-z |-n )?\$\(ls [^)]*\))(?: \]\]?)?")
_TEXT_TEST = re.compile(r"(?:\[\[?|test) (?:-([nz]) ([^\s$]*)|([^\s$]*) (==?|!=) ([^\s$*]*))(?: \]\]?)?")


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
            scripts[f"its script {name}"] = text = _COMMENT.sub("", content.decode(errors="replace"))
            names += [other for other in dict.fromkeys(_SCRIPT_NAME.findall(text)) if other not in names]
    return scripts


def find_hazard(container: Container, data_directory: str) -> StartHazard | None:
    """Return the worst action that a start of the container may take on a promoted server's data; None if none."""
    environment = read_environment(container)
    if "BITNAMI_APP_NAME" in environment:
        modes = [name for name, value in environment.items() if name.endswith("REPLICATION_MODE") and value == "slave"]
        return StartHazard(f"{modes[0]}=slave", DEMOTES) if modes else None
    return find_hazard_in_scripts(read_scripts(container), environment, data_directory)


def find_hazard_in_scripts(
    scripts: Mapping[str, str], environment: Mapping[str, str], data_directory: str
) -> StartHazard | None:
    """Return the worst action in the result of `read_scripts`; None if there is none, or if an HA manager starts."""
    hazards, reached, variables = [], "", dict(environment)
    for source, script in scripts.items():
        if source == COMMAND or source.rpartition(" ")[2] in reached:
            for command in _list_commands_of_restart(script, variables):
                reached += f"{command}\n"
                hazards += [StartHazard(source, action) for action in _list_actions(command, data_directory)]
    if not hazards or re.search(r"\b(patroni|pg_autoctl|stolon-keeper)\s", reached):
        return None
    worst = min(hazards, key=lambda hazard: (EMPTIES, DEMOTES, CLONES).index(hazard.action))
    return replace(worst, makes_replica=any(hazard.action != EMPTIES for hazard in hazards))


def _list_actions(command: str, data_directory: str) -> Iterator[str]:
    for match in re.finditer(r"\brm ([^&|>]*)|\bfind (\S+) .*(?:-delete|\brm\b)", command):
        for word in (match[1] or match[2] or "").split():
            is_unknown_folder = word.startswith("$") and re.search(r"-\w*[rR]|find", match[0])
            if is_unknown_folder or f"{data_directory}/".startswith(f"{word.rstrip('/*.')}/"):
                yield EMPTIES
    if re.search(r"(?:\b(?:touch|cp|install) [^&|]*|> ?\S*)standby\.signal", command):
        yield DEMOTES
    if re.search(r"\bpg_basebackup +[-$]", command):
        yield CLONES


def _list_commands_of_restart(script: str, variables: dict[str, str]) -> Iterator[str]:
    """Yield the commands that may run if the data directory is a primary's, without quotes. Update `variables`."""
    script = _COMMENT.sub("", script.replace("\r", "")).replace("\\\n", " ")
    functions = {match[2]: match[3] or match[4] for match in _FUNCTION.finditer(script)}
    # For each open `if`, the values of its conditions so far. The last is that of the current branch.
    branches: list[list[bool | None]] = []

    def expand(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        return match[0] if name.isdecimal() else variables.get(name) or match[3] or ""

    def walk(text: str, depth: int) -> Iterator[str]:
        for line in re.split(r"[;\n]", re.sub("[\"']", "", text)):
            if branches and line.split()[:1] == ["else"]:
                branches[-1].append(True)
            command = _VARIABLE.sub(expand, " ".join(_KEYWORD.sub("", line, count=1).split()))
            keyword, _, rest = command.partition(" ")
            if keyword == "fi" and branches:
                branches.pop()
            is_reached = all(values[-1] is not False and True not in values[:-1] for values in branches)
            if keyword == "if":
                branches.append([_evaluate(rest)])
            elif keyword == "elif" and branches:
                branches[-1].append(_evaluate(rest))
            guard = re.fullmatch(r"(.*?) (&&|\|\|) [^&|]*", command)
            if not is_reached or (guard and _evaluate(guard[1]) is (guard[2] == "||")):
                continue
            if assignment := re.fullmatch(r"(?:export |local |readonly )?(\w+)=(\S*).*", command):
                variables[assignment[1]] = assignment[2]
            yield command
            if depth < _MAX_CALL_DEPTH:
                for word in functions.keys() & command.split():
                    yield from walk(functions[word], depth + 1)

    return walk(_FUNCTION.sub("", script), 0)


def _evaluate(condition: str) -> bool | None:
    """Return the value of a shell condition if the data directory is a primary's; None if it is unknown."""
    for operator, decisive in ((" || ", True), (" && ", False)):
        if operator in condition:
            values = [_evaluate(part) for part in condition.split(operator)]
            if decisive in values:
                return decisive
            return None if None in values else not decisive
    if test := _FILE_TEST.fullmatch(condition):
        if re.search(r"\.signal|recovery\.|backup_label|postmaster\.pid", condition):
            return None  # these files come and go
        return [bool(test[1]), bool(test[2]), test[3] == "-z "].count(True) % 2 == 0
    if test := _TEXT_TEST.fullmatch(condition):
        return bool(test[2]) == (test[1] == "n") if test[1] else (test[3] == test[5]) == (test[4] != "!=")
    return None
