"""What the programs that a container runs at its start do to a data directory that already has data."""

from __future__ import annotations

import enum
import posixpath
import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cache, partial
from itertools import pairwise
from pathlib import PurePosixPath

from labkit.clusters.providers.compose import servers
from labkit.clusters.providers.compose.project import read_environment
from labkit.clusters.providers.compose.shell_scripts import FAILURE, STDIN, ScriptReader
from labkit.clusters.providers.compose.shell_values import UNKNOWN, Status, evaluate_test, join_fields
from labkit.clusters.providers.docker import engine


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_SHELLS = _names("sh bash ash dash ksh zsh")
_SERVERS = _names("postgres postmaster pg_ctl pg_ctlcluster")
_MANAGERS = _names("patroni pg_autoctl stolon-keeper")
# These are not looked up in the container.
_HARMLESS = _names(
    "apk apt apt-get awk cat chgrp chmod chown createdb createuser cut date df du egrep getent grep gunzip head "
    "hostname id initdb ls mountpoint pg_controldata pg_dump pg_dumpall pg_isready pg_restore ping psql readlink "
    "realpath rmdir sed seq service shopt stat sync tail tr umask wait wc which whoami zcat"
)
# These run code that is not shell, or change a data directory that their arguments need not name.
_OPAQUE = _names("python perl ruby node php java make supervisord runsvdir repmgr pgbackrest pg_dropcluster")
# Programs that run another: the number of operands before it, and the options that take a value.
_WRAPPERS: Mapping[str, tuple[int, str]] = {
    **dict.fromkeys(
        _names("exec command builtin busybox nohup setsid stdbuf time tini dumb-init docker-init"), (0, "")
    ),
    **dict.fromkeys(
        _names("env sudo doas runuser chpst setpriv"), (0, "-u -iu -Eu -Hu -g --user --reuid --regid --groups")
    ),
    **dict.fromkeys(_names("gosu su-exec setuidgid chroot flock timeout"), (1, "-s -k -w")),
    **dict.fromkeys(_names("nice ionice xargs"), (0, "-n -c -I -P")),
}
_SYSTEM_FOLDERS = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/", "/usr/lib/")
_ESSENTIAL = ("PG_VERSION", "base", "global", "global/pg_control", "pg_wal", f"pg_wal/{1:024}", "pg_xact")
_MISSING, _AWAITED = "missing file ", "awaited "  # prefixes among the variables, so that each branch has its own
_TRANSIENT = ("standby.signal", "recovery.signal", "recovery.conf", "recovery.done", "backup_label", "postmaster.pid")


class Action(enum.Enum):
    """The kinds of start hazard, the worst first."""

    EMPTIES = enum.auto()
    DEMOTES = enum.auto()
    CLONES = enum.auto()
    UNJUDGED = enum.auto()


class StartReader(ScriptReader):
    """A reading of a container's start. Without a `data_directory`, it covers any start, including the first."""

    def __init__(self, container: engine.Container, data_directory: str = "") -> None:
        configuration = container.attrs["Config"]
        defaults = {"HOSTNAME": configuration["Hostname"], "PWD": configuration.get("WorkingDir") or "/"}
        super().__init__(defaults | read_environment(container))
        self.commands: list[tuple[str, Sequence[str]]] = []  # each with its script
        self.findings: list[tuple[Action, str, str]] = []  # each with its script, and with what is unknown about it
        self.assignments: set[str] = set()  # NAME=value, for the variables that any command has seen
        self.starts_manager = False
        self._data = data_directory.rstrip("/")
        self._stat = cache(partial(engine.read_stat, container))
        self._read = cache(partial(servers.read_small_file, container))
        self._deleted: set[str] = set()
        self._created: set[str] = set()  # paths that may exist by now
        self._backups: set[str] = set()
        self._active: list[tuple[str, Sequence[str]]] = []  # the calls of the running scripts, with their callers
        self._fatal_backups: list[str] = []  # the scripts of failing base backups after which no server has started
        try:
            self.follow_program(["exec", container.attrs["Path"], *container.attrs["Args"]])
        except RecursionError:
            self.report_unknown("has too many nested calls or loops")
        self.findings += [(Action.CLONES, script, "") for script in self._fatal_backups]

    def report_unknown(self, reason: str) -> None:
        self.findings.append((Action.UNJUDGED, self.script, reason))

    def test_file(self, option: str, path: str) -> Status:
        if not path:
            return False
        path = self.resolve(path)
        if not self._data or UNKNOWN in path or "*" in path or path.endswith(_TRANSIENT):
            return None
        if any(fnmatchcase(f"{path}/", f"{deleted}/*") for deleted in self._deleted):
            return None
        if path in (self._data, f"{self._data}/PG_VERSION"):
            is_folder, size = path == self._data, 1
        elif (stat := self._stat(path)) and not stat.get("linkTarget"):
            is_folder, size = bool(stat["mode"] & servers.DIRECTORY_BIT), stat["size"]
        else:
            self.variables[_MISSING + path] = "yes"
            return None if stat or self._may_be_created(path) or option in ("-t", "-v", "-o") else False
        return {"-e": True, "-r": True, "-d": is_folder, "-f": not is_folder, "-s": is_folder or size > 0}.get(option)

    def _may_be_created(self, path: str) -> bool:
        if _AWAITED + _MISSING + path in self.variables:
            return True
        is_in_backup = any(f"{path}/".startswith(f"{backup}/") for backup in self._backups - {self._data})
        return is_in_backup or any(f"{created}/".startswith(f"{path}/") for created in self._created)

    def follow_program(self, words: Sequence[str], *, is_main: bool = False) -> Status:
        if not words or [call for _, call in self._active].count(words) > 1:  # a script may start itself again
            return None
        # A command that an entrypoint only passes on, with `exec "$@"`, belongs to the entrypoint's caller.
        current = self.script
        self.script = next((caller for caller, call in self._active if call[-len(words) :] == words), current)
        status = self._follow_by_name(words, is_main=is_main)
        self.script = current
        return status

    def _follow_by_name(self, words: Sequence[str], *, is_main: bool) -> Status:
        self.commands.append((self.script, words))
        self.assignments.update(map("=".join, self.variables.items()))
        name, arguments = posixpath.basename(words[0]), list(words[1:])
        operands = [word for word in arguments if word and not word.startswith("-")]
        match name:
            case "true" | ":" | "false":
                return name != "false"
            case "test" | "[":
                return evaluate_test(arguments[:-1] if name == "[" else arguments, self.test_file)
            case "su" | "runuser" | "flock" if name == "su" or ("-c" in arguments and "-u" not in arguments):
                operands = [word for word in operands if word != _read_option(arguments, "-s", "--shell")]
                text = _read_option(arguments, "-c", "-lc", "--command") or " ".join(operands[1:])
                return self.follow_shell(text or self.variables[STDIN], self.script, ["sh"], [])
            case _ if name in _WRAPPERS:
                return self.follow_program(self._unwrap(name, arguments), is_main=is_main or name == "exec")
            case _ if name in _SHELLS:
                return self._follow_shell_arguments(arguments)
            case "." | "source" if arguments:
                return self._source(arguments)
            case "rm" | "mv" | "cp" | "rsync" | "install" | "ln" | "touch" | "tee" | "mkdir" | ">":
                self._change_files(name, arguments, operands)
            case "find":
                self._follow_find(arguments)
            case "pg_basebackup" if {"--version", "-V", "--help"}.isdisjoint(arguments):
                return self._follow_base_backup(self.resolve(_read_option(arguments, "-D", "--pgdata") or self._data))
            case _ if name in _SERVERS | _MANAGERS or self._is_bitnami_script(words[0]):
                if name in _MANAGERS:  # A manager rebuilds a node that was emptied before it started.
                    self.starts_manager, self.findings = True, []
                if self.variables.get(FAILURE):
                    self._fatal_backups.clear()
                self.print(UNKNOWN)
                return self.follow_program(arguments) if name == "entrypoint.sh" else None
            case _ if (output := self._predict_output(name, operands)) is not None:
                self.print(f"{output}\n")
                return True
            case "sleep":  # Another container may create a missing file meanwhile, so a loop must test it again.
                self.variables |= {_AWAITED + key: "yes" for key in self.variables if key.startswith(_MISSING)}
            case _ if name in _HARMLESS:
                self.print(UNKNOWN)
            case _:
                return self._follow_file(words, is_main=is_main)
        return None

    def _is_bitnami_script(self, path: str) -> bool:
        """Return whether a script comes with Bitnami's image, whose variables show what it does."""
        if "BITNAMI_APP_NAME" not in self.variables or not path.endswith(".sh") or UNKNOWN in path:
            return False
        return str(self._stat(self.resolve(path)).get("linkTarget") or path).startswith("/opt/bitnami/scripts/")

    def _unwrap(self, name: str, words: list[str]) -> list[str]:
        (operand_count, options), placeholder = _WRAPPERS[name], _read_option(words, "-I")
        if name == "command" and words[:1] in (["-v"], ["-V"]):
            return ["which"]
        while words and (words[0].startswith("-") or "=" in words[0]):
            variable, _, value = words[0].partition("=")
            if variable.isidentifier():
                self.variables[variable] = value
                self.exported.add(variable)
            words = words[2 if words[0] in options.split() else 1 :]
        if name == "xargs":
            text = self.variables[STDIN]
            return [word.replace(placeholder, text) for word in words] if placeholder else [*(words or ["echo"]), text]
        return words[operand_count:]

    def _follow_shell_arguments(self, words: list[str]) -> Status:
        options: list[str] = []
        while words and (words[0].startswith(("-", "+")) or (options and options[-1].endswith("o"))):
            options.append(words.pop(0))
        options = [option for option in options if not option.startswith("--")]
        if any("s" in option for option in options if option.startswith("-")):
            words = [self.variables[STDIN], "sh", *words]
        elif words and not any(fnmatchcase(option, "-*c*") for option in options):
            return self._follow_file(words, options)
        return self.follow_shell(
            words[0] if words else self.variables[STDIN], self.script, words[1:] or ["sh"], options
        )

    def _load(self, name: str, *first_folders: str) -> tuple[str, str | None]:
        """Find a program in PATH. Return its path, empty if it is missing, and its text if it has any."""
        folders = [""] if "/" in name else [*first_folders, *self.variables.get("PATH", "").split(":")]
        for path in (self.resolve(posixpath.join(folder, name)) for folder in folders):
            if UNKNOWN not in path and (stat := self._stat(path)):
                content = self._read(stat.get("linkTarget") or path)
                is_text = b"\0" not in content and (content or not stat["size"])
                return path, content.decode(errors="replace") if is_text else None
        return "", None

    def _source(self, words: Sequence[str]) -> Status:
        path, text = self._load(words[0], "")
        if text is None:
            self._report_program(words[0])
            return self.follow_text(UNKNOWN, self.script)
        earlier = self.variables.get("@", "")
        self.variables["@"] = join_fields(words[1:]) or earlier
        status = self.follow_text(text, path)
        if words[1:] and self.variables:
            self.variables["@"] = earlier
        return status

    def _follow_file(self, words: Sequence[str], options: list[str] | None = None, *, is_main: bool = False) -> Status:
        """Follow a shell script, or report another program. `options` are those of the shell that is given the file."""
        name = words[0]
        path, text = self._load(name) if options is None else self._load(name, "")
        if text is not None and options is None:
            shebang = text.lstrip().splitlines()[0][2:].split() if text.lstrip().startswith("#!") else ["sh"]
            if _SHELLS.intersection(map(posixpath.basename, shebang)):
                options = [word for word in shebang if word.startswith("-")]
        if text is not None and options is not None:
            self._active.append((self.script, words))
            status = self.follow_shell(text, path, [path, *words[1:]], options)
            self._active.pop()
            return status
        for index, word in enumerate(words[1:-1], 1):  # An unknown program may run its last arguments.
            if word in ("rm", *_SHELLS) or (word.removeprefix("/bin/") in _SHELLS and words[index + 1] == "-c"):
                self.follow_program(words[index:])
                break
        is_utility = path.startswith(_SYSTEM_FOLDERS) if path else set(name).isdisjoint("/." + UNKNOWN)
        paths = {self.resolve(word.rpartition("=")[2].removesuffix("/*")) for word in words[1:]}
        self._created |= paths
        gets_data = self._data in paths or (name in ("tar", "unzip") and self.resolve(".") == self._data)
        if is_main or gets_data or not is_utility or posixpath.basename(name).rstrip("0123456789.") in _OPAQUE:
            self._report_program(name)
        self.print(UNKNOWN)
        return None

    def _report_program(self, name: str) -> None:
        self.report_unknown("runs a computed command" if UNKNOWN in name else f"runs {name}")

    def _predict_output(self, name: str, operands: Sequence[str]) -> str | None:
        """Return the output of programs that build paths and guards. `*` stands for the data directory's entries."""
        reads_listing = self.variables[STDIN] in ("*", f"{self._data}/*")
        match [name, *operands]:
            case ["echo", *_]:
                return " ".join(operands)
            case ["printf", *_]:
                return UNKNOWN
            case ["mktemp", *_]:
                return f"/tmp/tmp.{UNKNOWN}"
            case ["dirname", path]:
                return UNKNOWN if UNKNOWN in path else posixpath.dirname(path.rstrip("/")) or "."
            case ["pwd"] | ["realpath" | "readlink", _]:
                return self.resolve("".join(operands))
            case ["cat"]:
                return self.variables[STDIN]
            case ["ls", path] if self.resolve(path) == self._data:
                return "*"
            case ["ls" | "cat" | "stat", path] if self.resolve(path) == f"{self._data}/PG_VERSION":
                return f"1{UNKNOWN}"
            case ["head", *_] | ["grep", "." | "PG_VERSION" | "lost+found"] | ["wc"] if reads_listing:
                return "24" if name == "wc" else self.variables[STDIN]
        return None

    def _follow_base_backup(self, target: str) -> Status:
        self._backups.add(target)
        if not self._covers_data(target) or any(action == Action.EMPTIES for action, _, _ in self.findings):
            return None
        # pg_basebackup refuses a directory that is not empty, which matters only if the server then does not start.
        self._fatal_backups.append(self.script)
        self.variables[FAILURE] = "pg_basebackup"
        return None if UNKNOWN in target else False

    def _follow_find(self, words: list[str]) -> None:
        words = [word for word in words if word not in ("-H", "-L", "-P")]
        end = next((index for index, word in enumerate(words) if word.startswith(("-", "!", "("))), len(words))
        is_narrowed = {"!", "-not", "-o", "-or"}.isdisjoint(words)
        pattern = (is_narrowed and _read_option(words, "-name", "-iname")) or "*"
        for root in map(self.resolve, words[:end] or ["."]):
            if root == self._data and "-empty" in words and _read_option(words, "-maxdepth") == "0":
                continue
            found = posixpath.join(root, pattern)
            tests = {word for word in words if word.startswith("-")} - {"-mindepth", "-maxdepth", "-print", "-quit"}
            self.print(found if root == self._data and tests <= {"-type"} else UNKNOWN + found)
            for index, word in enumerate(words):
                if word == "-delete":
                    self._delete(found)
                elif word in ("-exec", "-execdir"):
                    self.follow_program([each.replace("{}", found) for each in words[index + 1 :]])

    def _change_files(self, name: str, words: Sequence[str], operands: Sequence[str]) -> None:
        paths = list(map(self.resolve, operands))
        if name in ("mv", "cp") and (folder := _read_option(words, "-t", "--target-directory")):
            paths = [*(path for path in paths if path != self.resolve(folder)), self.resolve(folder)]
        is_recursive = any(word.startswith("-") and "r" in word.lower() for word in words)
        for path in paths if name == "rm" else paths[:-1] if name == "mv" else ():
            if is_recursive or path != UNKNOWN:
                self._delete(path)
        if name == "rm" or not paths:
            return
        if name in ("mv", "cp", "rsync", "install", "ln"):
            *sources, target = paths
            folders = [source.removesuffix("/*") for source in sources]
            is_copy = (
                each in self._backups or ":" in each or self.test_file("-f", f"{each}/PG_VERSION") for each in folders
            )
            if self._covers_data(target) and (any(word.startswith("--delete") for word in words) or any(is_copy)):
                self._delete(target)
            paths = [target, *(f"{target}/{posixpath.basename(source)}" for source in sources)]
        self._created.update(paths)
        if any(
            fnmatchcase(f"{self._data}/standby.signal", path.replace(UNKNOWN, "*"))
            for path in paths
            if path.endswith("standby.signal")
        ):
            self.findings.append((Action.DEMOTES, self.script, ""))

    def _delete(self, path: str) -> None:
        is_database = path.startswith(f"{self._data}/") and self.test_file(
            "-f", f"{path.removesuffix('/*')}/PG_VERSION"
        )
        self._deleted.add(path)
        if is_database or self._covers_data(path):
            self.findings.append((Action.EMPTIES, self.script, "deletes a computed path" if UNKNOWN in path else ""))

    def _covers_data(self, pattern: str) -> bool:
        """Return whether a glob may match the data directory, a folder above it, or an essential part of it."""
        if braces := re.fullmatch(r"(.*)\{([^{}]*)\}(.*)", pattern):
            return any(self._covers_data(braces[1] + choice + braces[3]) for choice in braces[2].split(","))
        data = PurePosixPath(self._data)
        paths = [data, *data.parents, *(data / name for name in _ESSENTIAL)]
        if UNKNOWN in pattern:
            return any(fnmatchcase(str(path), pattern.replace(UNKNOWN, "*")) for path in paths)
        return pattern == "." or pattern.startswith(f"{data}/base/*") or any(path.match(pattern) for path in paths)


def _read_option(words: Sequence[str], *names: str) -> str:
    """Return the value of an option, given as `-D value`, `-Dvalue` or `--name=value`; empty if it is absent."""
    for word, following in pairwise([*words, ""]):
        for name in names:
            if word.startswith(name):
                return word.removeprefix(name).removeprefix("=") or following
    return ""
