"""What the programs that a container runs at its start do to a data directory that already has data.

The model:

- `shell_scripts` finds the commands that may run. Each program that labkit knows has a handler in the table of
  `StartReader`, which returns the program's status, and records its output and its changes to files (`start_files`).
- A harmful command is a finding if any branch reaches it.
- Any other program is looked up in the container. A shell script is followed, and a system utility is assumed to be
  harmless unless it receives the data directory. The rest cannot be judged.

The limits:

- File tests see the present container, so the findings apply to a restart, not to a recreated container.
- Output is predicted only for the usual ways to build a path, or to test for an empty data directory.
- Code in another language is not read. That includes SQL, and the scripts of `awk` and `sed`.
- A utility without a handler might start the server, so an exit after it does not count as certain.
"""

import enum
import posixpath
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile

from labkit.clusters.providers.compose.project import read_environment
from labkit.clusters.providers.compose.shell_scripts import ScriptReader
from labkit.clusters.providers.compose.shell_state import ARGUMENTS, FAILURE, STDIN
from labkit.clusters.providers.compose.shell_values import UNKNOWN, Status, evaluate_test, join_fields
from labkit.clusters.providers.compose.start_commands import (
    SHELLS,
    WRAPPERS,
    Command,
    find_trailing_command,
    read_shebang_options,
    split_shell_arguments,
    split_wrapper,
)
from labkit.clusters.providers.compose.start_files import StartFiles
from labkit.clusters.providers.docker import engine


def _split_names(text: str) -> frozenset[str]:
    return frozenset(text.split())


_SERVERS = _split_names("postgres postmaster pg_ctl pg_ctlcluster")
_MANAGERS = _split_names("patroni pg_autoctl stolon-keeper")
_HARMLESS = _split_names(
    "apk apt apt-get awk chgrp chmod chown createdb createuser cut date df du egrep getent gunzip hostname id initdb "
    "mountpoint pg_controldata pg_dump pg_dumpall pg_isready pg_restore ping psql rmdir sed seq shopt sync "
    "tail tr umask wait which whoami zcat"
)
# These run code that is not shell, or change a data directory that their arguments need not name.
_OPAQUE = _split_names("python perl ruby node php java make supervisord runsvdir repmgr pgbackrest pg_dropcluster")
_SYSTEM_FOLDERS = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/", "/usr/lib/")
_HELP_OPTIONS = ("--version", "-V", "--help")
# With only these options, `find` prints something for a data directory that has data.
_FIND_LISTING_OPTIONS = _split_names("-mindepth -maxdepth -print -quit -type")
_DATA_LISTING = "*"  # the output that stands for all entries of the data directory
_DATA_ENTRY_COUNT = "24"  # a typical number; scripts only test whether the directory is empty


class Action(enum.Enum):
    """The kinds of start hazard, the worst first."""

    EMPTIES = enum.auto()
    DEMOTES = enum.auto()
    CLONES = enum.auto()
    UNJUDGED = enum.auto()
    EXITS = enum.auto()  # The data stays, but no server starts without standby.signal.


class StartReader(ScriptReader):
    """A reading of a container's start. Without a `data_directory`, it covers any start, including the first.

    With `has_standby_signal`, the reading shows whether a standby (True) or a promoted node (False) gets to its server.
    """

    def __init__(
        self, container: engine.Container, data_directory: str = "", *, has_standby_signal: bool | None = None
    ) -> None:
        configuration = container.attrs["Config"]
        defaults = {"HOSTNAME": configuration["Hostname"], "PWD": configuration.get("WorkingDir") or "/"}
        super().__init__(defaults | read_environment(container), honours_errexit=has_standby_signal is not None)
        self.commands: list[tuple[str, Sequence[str]]] = []  # each with its script
        self.findings: list[tuple[Action, str, str]] = []  # each with its script, and with what is unknown about it
        self.assignments: set[str] = set()  # NAME=value, for the variables that any command has seen
        self.starts_manager = False
        self.reaches_server = False
        self.possible_launchers: set[tuple[str, ...]] = set()  # commands that may start a server unnoticed
        self._data = data_directory.rstrip("/")
        self._files = StartFiles(container, self._data, self, has_standby_signal)
        self._program_handlers = self._build_program_handlers()
        self._script_calls: list[tuple[str, Sequence[str]]] = []  # the caller and the words of each running script
        self._fatal_backups: list[str] = []  # the scripts of failing base backups after which no server has started
        try:
            self.follow_program(["exec", container.attrs["Path"], *container.attrs["Args"]])
        except RecursionError:
            self.report_unknown("has too many nested calls or loops")
        self.findings += [(Action.CLONES, script, "") for script in self._fatal_backups]

    def _build_program_handlers(self) -> Mapping[str, Callable[[Command], Status]]:
        """Return the handler of each known program. A later entry overrides an earlier one."""
        return {
            # Programs that run other code
            **dict.fromkeys(WRAPPERS, self._follow_wrapper),
            **dict.fromkeys(SHELLS, self._follow_sh),
            **dict.fromkeys((".", "source"), self._follow_source),
            **dict.fromkeys(("runuser", "flock"), self._follow_su_or_wrapper),
            "su": self._follow_su,
            "command": self._follow_command_builtin,
            "xargs": self._follow_xargs,
            # PostgreSQL
            **dict.fromkeys(_SERVERS, self._follow_server),
            **dict.fromkeys(_MANAGERS, self._follow_manager),
            "pg_basebackup": self._follow_base_backup,
            "service": self._follow_possible_launcher,
            # Programs that change files
            **dict.fromkeys(("touch", "tee", "mkdir", ">"), self._follow_creation),
            **dict.fromkeys(("cp", "rsync", "install", "ln"), self._follow_copy),
            "mv": self._follow_mv,
            "rm": self._follow_rm,
            "find": self._follow_find,
            # Programs that give a status or output
            **dict.fromkeys(_HARMLESS, lambda _: self._print_unknown()),
            **dict.fromkeys(("true", ":"), lambda _: True),
            **dict.fromkeys(("realpath", "readlink"), self._follow_realpath),
            "false": lambda _: False,
            "test": lambda command: evaluate_test(command.arguments, self.test_file),
            "[": lambda command: evaluate_test(command.arguments[:-1], self.test_file),
            "echo": lambda command: self._print_line(" ".join(command.operands)),
            "printf": lambda _: self._print_line(UNKNOWN),
            "mktemp": lambda _: self._print_line(f"/tmp/tmp.{UNKNOWN}"),
            "dirname": self._follow_dirname,
            "pwd": self._follow_pwd,
            "cat": self._follow_cat,
            "ls": self._follow_ls,
            "stat": self._follow_file_query,
            "head": self._follow_head,
            "grep": self._follow_grep,
            "wc": self._follow_wc,
            "sleep": self._follow_sleep,
        }

    @property
    def signal_test_scripts(self) -> Sequence[str]:
        """The script of each test of standby.signal, in order."""
        return self._files.signal_test_scripts

    def report_unknown(self, reason: str) -> None:
        self.findings.append((Action.UNJUDGED, self.script, reason))

    def test_file(self, option: str, path: str) -> Status:
        return self._files.test(option, path)

    def follow_program(self, words: Sequence[str], *, is_main: bool = False) -> Status:
        """Record a command, and call its program's handler."""
        # A script may start itself again, for example as another user. Follow that only once.
        is_repeated = [call for _, call in self._script_calls].count(words) > 1
        if not words or is_repeated:
            return None
        current_script = self.script
        self.script = self._find_origin(words)
        self.commands.append((self.script, words))
        self.assignments.update(map("=".join, self.variables.items()))
        command = Command(words, is_main)
        status = self._program_handlers.get(command.name, self._follow_unlisted)(command)
        self.script = current_script
        return status

    def _find_origin(self, words: Sequence[str]) -> str:
        """Return the script in which a command is written. For `exec "$@"`, that is the caller of the entrypoint."""
        for caller, call in self._script_calls:
            if call[-len(words) :] == words:
                return caller
        return self.script

    # Programs that run other code

    def _unwrap(self, command: Command) -> list[str]:
        """Export the variables that a wrapper sets, and return the command that it runs."""
        variables, words = split_wrapper(command)
        self.variables |= variables
        self.exported |= variables.keys()
        return words

    def _follow_wrapper(self, command: Command) -> Status:
        return self.follow_program(self._unwrap(command), is_main=command.is_main or command.name == "exec")

    def _follow_command_builtin(self, command: Command) -> Status:
        if command.arguments[:1] in (["-v"], ["-V"]):  # `command -v name` only looks the program up.
            return self.follow_program(["which"])
        return self._follow_wrapper(command)

    def _follow_xargs(self, command: Command) -> Status:
        """Follow the command of `xargs` once, with all the input as one argument."""
        words = self._unwrap(command)
        text = self.variables[STDIN]
        if placeholder := command.read_option("-I"):
            words = [word.replace(placeholder, text) for word in words]
        else:
            words = [*(words or ["echo"]), text]
        return self.follow_program(words, is_main=command.is_main)

    def _follow_su(self, command: Command) -> Status:
        """Follow the shell code that `su` takes from -c, from the words after the user, or from its input."""
        shell = command.read_option("-s", "--shell")
        operands = [word for word in command.operands if word != shell]
        text = command.read_option("-c", "-lc", "--command") or " ".join(operands[1:]) or self.variables[STDIN]
        return self.follow_shell(text, self.script, ["sh"], [])

    def _follow_su_or_wrapper(self, command: Command) -> Status:
        """Follow a program with two forms, such as `runuser pg -c 'code'` and `runuser -u pg command`."""
        if command.has_argument("-c") and not command.has_argument("-u"):
            return self._follow_su(command)
        return self._follow_wrapper(command)

    def _follow_sh(self, command: Command) -> Status:
        """Follow a shell that takes its code from its input, from -c, or from a file."""
        options, words = split_shell_arguments(command)
        letters = "".join(option for option in options if option.startswith("-"))
        if "s" in letters or not words:
            return self.follow_shell(self.variables[STDIN], self.script, ["sh", *words], options)
        if "c" in letters:
            return self.follow_shell(words[0], self.script, words[1:] or ["sh"], options)
        path, text = self._files.load_program(words[0], tries_working_directory=True)
        if text is None:
            return self._follow_unreadable(Command(words), path)
        return self._follow_script(Command(words), path, text, options)

    def _follow_source(self, command: Command) -> Status:
        """Follow a file in the current shell. Any further arguments replace "$@" until the file ends."""
        if not command.arguments:
            return self._follow_unlisted(command)
        name, *arguments = command.arguments
        path, text = self._files.load_program(name, tries_working_directory=True)
        if text is None:
            self._report_program(name)
            return self.follow_text(UNKNOWN, self.script)
        outer_arguments = self.variables.get(ARGUMENTS, "")
        self.variables[ARGUMENTS] = join_fields(arguments) or outer_arguments
        status = self.follow_text(text, path)
        if arguments and self.is_reachable:
            self.variables[ARGUMENTS] = outer_arguments
        return status

    # Programs without a handler

    def _follow_unlisted(self, command: Command) -> Status:
        """Look a program up in the container, and follow its code if it is a shell script."""
        if self._is_bitnami_script(command.program):
            self._follow_server(command)
            return self.follow_program(command.arguments) if command.name == "entrypoint.sh" else None
        path, text = self._files.load_program(command.program)
        if text is not None and (options := read_shebang_options(text)) is not None:
            return self._follow_script(command, path, text, options)
        return self._follow_unreadable(command, path)

    def _is_bitnami_script(self, path: str) -> bool:
        """Return whether a script comes with Bitnami's image, whose variables show what it does."""
        if "BITNAMI_APP_NAME" not in self.variables or not path.endswith(".sh") or UNKNOWN in path:
            return False
        return self._files.read_link(path).startswith("/opt/bitnami/scripts/")

    def _follow_script(self, command: Command, path: str, text: str, options: Sequence[str]) -> Status:
        """Follow the text of a script file in a new shell that has the given options."""
        self._script_calls.append((self.script, command.words))
        status = self.follow_shell(text, path, [path, *command.arguments], options)
        self._script_calls.pop()
        return status

    def _follow_unreadable(self, command: Command, path: str) -> Status:
        """Report a program that is no shell script, unless it is a utility that does not receive the data directory.

        The program may run its last arguments, and create any file that it names. `path` is empty if it is missing.
        """
        self.follow_program(find_trailing_command(command))
        # An argument may be `path`, `path/*` or `--option=path`.
        named_paths = {self.resolve(word.rpartition("=")[2].removesuffix("/*")) for word in command.arguments}
        self._files.created |= named_paths
        unpacks_into_data = command.program in ("tar", "unzip") and self.resolve(".") == self._data
        receives_data = self._data in named_paths or unpacks_into_data
        if command.is_main or receives_data or not _is_utility(command, path):
            self._report_program(command.program)
        return self._follow_possible_launcher(command)

    def _follow_possible_launcher(self, command: Command) -> Status:
        """Record a command that may start a server in a way that labkit does not follow, such as `numactl postgres`."""
        self.possible_launchers.add(tuple(command.words))
        return self._print_unknown()

    def _report_program(self, name: str) -> None:
        self.report_unknown("runs a computed command" if UNKNOWN in name else f"runs {name}")

    # PostgreSQL

    def _follow_server(self, command: Command) -> Status:
        """Follow the start of a server. If the branch has survived a failed pg_basebackup, that failure is harmless."""
        if not command.has_argument(*_HELP_OPTIONS, "status", "stop", "reload"):
            self.reaches_server = True
        if self.variables.get(FAILURE):
            self._fatal_backups.clear()
        return self._print_unknown()

    def _follow_manager(self, command: Command) -> Status:
        """Drop the findings so far, because an HA manager rebuilds a node that was emptied before it started."""
        self.starts_manager = True
        self.findings.clear()
        return self._follow_server(command)

    def _follow_base_backup(self, command: Command) -> Status:
        """Follow pg_basebackup, which fails if its target has data. That matters only if no server starts later."""
        if command.has_argument(*_HELP_OPTIONS):
            return self._follow_unlisted(command)
        target = self.resolve(command.read_option("-D", "--pgdata") or self._data)
        self._files.backups.add(target)
        may_be_emptied = any(action == Action.EMPTIES for action, _, _ in self.findings)
        if not self._files.covers_data(target) or may_be_emptied:
            return None
        self._fatal_backups.append(self.script)
        self.variables[FAILURE] = "pg_basebackup"
        return None if UNKNOWN in target else False

    # Programs that change files

    def _follow_creation(self, command: Command) -> Status:
        self._record_creation(self._resolve_operands(command))
        return None

    def _follow_copy(self, command: Command) -> Status:
        """Follow `cp` or a similar program. Copying a cluster over the data directory counts as emptying it."""
        paths = self._resolve_operands(command)
        if not paths:
            return None
        *sources, target = paths
        deletes_others = any(option.startswith("--delete") for option in command.options)  # rsync
        if self._files.covers_data(target) and (deletes_others or any(map(self._files.may_hold_cluster, sources))):
            self._record_deletion(target)
        # The target may be a file or a folder.
        self._record_creation([target, *(f"{target}/{posixpath.basename(source)}" for source in sources)])
        return None

    def _follow_mv(self, command: Command) -> Status:
        sources = self._resolve_operands(command)[:-1]
        self._remove_paths(command, sources)
        return self._follow_copy(command)

    def _follow_rm(self, command: Command) -> Status:
        self._remove_paths(command, self._resolve_operands(command))
        return None

    def _follow_find(self, command: Command) -> Status:
        """Follow `find` with one glob for the matches below each starting point. Only -name narrows that glob."""
        command = Command([word for word in command.words if word not in ("-H", "-L", "-P")])
        roots = list(takewhile(lambda word: not word.startswith(("-", "!", "(")), command.arguments))
        pattern = command.read_option("-name", "-iname")
        if not pattern or command.has_argument("!", "-not", "-o", "-or"):
            pattern = "*"
        needs_empty_root = command.has_argument("-empty") and command.read_option("-maxdepth") == "0"
        for root in map(self.resolve, roots or ["."]):
            if root == self._data and needs_empty_root:
                continue
            matches = posixpath.join(root, pattern)
            certainly_matches = root == self._data and _FIND_LISTING_OPTIONS.issuperset(command.options)
            self.print(matches if certainly_matches else UNKNOWN + matches)
            self._follow_find_actions(command.arguments, matches)
        return None

    def _follow_find_actions(self, arguments: Sequence[str], matches: str) -> None:
        """Apply -delete and -exec to the glob of the files that `find` has matched."""
        for index, argument in enumerate(arguments):
            if argument == "-delete":
                self._record_deletion(matches)
            elif argument in ("-exec", "-execdir"):
                self.follow_program([word.replace("{}", matches) for word in arguments[index + 1 :]])

    def _resolve_operands(self, command: Command) -> list[str]:
        """Return a command's operands as absolute paths. The target of `cp -t folder` or `mv -t folder` comes last."""
        paths = [self.resolve(operand) for operand in command.operands]
        if command.name in ("mv", "cp") and (folder := command.read_option("-t", "--target-directory")):
            target = self.resolve(folder)
            return [*(path for path in paths if path != target), target]
        return paths

    def _remove_paths(self, command: Command, paths: Sequence[str]) -> None:
        """Record the paths that `rm` or `mv` removes. Without -r, a wholly unknown path counts as a harmless file."""
        is_recursive = any("r" in option.lower() for option in command.options)
        for path in paths:
            if is_recursive or path != UNKNOWN:
                self._record_deletion(path)

    def _record_creation(self, paths: Sequence[str]) -> None:
        """Record that files may exist, with a finding if one of them is standby.signal."""
        self._files.created.update(paths)
        if any(map(self._files.may_be_standby_signal, paths)):
            self.findings.append((Action.DEMOTES, self.script, ""))

    def _record_deletion(self, path: str) -> None:
        """Record that a path may be gone, with a finding if the server's data goes with it."""
        is_database = path.startswith(f"{self._data}/") and self._files.has_version_file(path.removesuffix("/*"))
        self._files.deleted.add(path)
        if is_database or self._files.covers_data(path):
            uncertainty = "deletes a computed path" if UNKNOWN in path else ""
            self.findings.append((Action.EMPTIES, self.script, uncertainty))

    # Programs that give a status or output

    def _print_line(self, text: str) -> Status:
        """End a program that prints one line and succeeds."""
        self.print(f"{text}\n")
        return True

    def _print_unknown(self) -> Status:
        """End a program whose output and status are unknown."""
        self.print(UNKNOWN)
        return None

    def _follow_realpath(self, command: Command) -> Status:
        if len(command.operands) != 1:
            return self._print_unknown()
        return self._print_line(self.resolve(command.operands[0]))

    def _follow_dirname(self, command: Command) -> Status:
        if len(command.operands) != 1:
            return self._follow_unlisted(command)
        path = command.operands[0]
        if UNKNOWN in path:
            return self._print_line(UNKNOWN)
        return self._print_line(posixpath.dirname(path.rstrip("/")) or ".")

    def _follow_pwd(self, command: Command) -> Status:
        if command.operands:
            return self._follow_unlisted(command)
        return self._print_line(self.resolve("."))

    def _follow_cat(self, command: Command) -> Status:
        if not command.operands:
            return self._print_line(self.variables[STDIN])
        return self._follow_file_query(command)

    def _follow_ls(self, command: Command) -> Status:
        if self._resolve_operands(command) == [self._data]:
            return self._print_line(_DATA_LISTING)
        return self._follow_file_query(command)

    def _follow_file_query(self, command: Command) -> Status:
        """Follow `cat`, `ls` or `stat` of a file. For PG_VERSION, they succeed and print something."""
        if self._resolve_operands(command) == [f"{self._data}/PG_VERSION"]:
            return self._print_line(f"1{UNKNOWN}")  # unknown, but not empty
        return self._print_unknown()

    def _reads_data_listing(self) -> bool:
        """Return whether the standard input is the output of `ls` or `find` for the data directory."""
        return self.variables[STDIN] in (_DATA_LISTING, f"{self._data}/{_DATA_LISTING}")

    def _follow_head(self, _command: Command) -> Status:
        if self._reads_data_listing():
            return self._print_line(self.variables[STDIN])
        return self._print_unknown()

    def _follow_grep(self, command: Command) -> Status:
        """Follow `grep`. It succeeds in the usual tests for data, such as `ls $PGDATA | grep -v lost+found`."""
        if self._reads_data_listing() and command.operands in (["."], ["PG_VERSION"], ["lost+found"]):
            return self._print_line(self.variables[STDIN])
        return self._print_unknown()

    def _follow_wc(self, command: Command) -> Status:
        if self._reads_data_listing() and not command.operands:
            return self._print_line(_DATA_ENTRY_COUNT)
        return self._print_unknown()

    def _follow_sleep(self, _command: Command) -> Status:
        """Follow `sleep`, during which another container may create a file that the script waits for."""
        self._files.await_missing_files()
        return None


def _is_utility(command: Command, path: str) -> bool:
    """Return whether a program is a system utility, which changes only the files that its arguments name."""
    if command.name.rstrip("0123456789.") in _OPAQUE:  # python3.11
        return False
    if path:
        return path.startswith(_SYSTEM_FOLDERS)
    # A missing program with a plain name may be a builtin, or come from a package that the script installs.
    return set(command.program).isdisjoint("/." + UNKNOWN)
