"""The files that a start script would see: those in the container now, and the script's own possible changes."""

import posixpath
import re
from fnmatch import fnmatchcase
from functools import cache, partial
from pathlib import PurePosixPath

from labkit.clusters.providers.compose import servers
from labkit.clusters.providers.compose.shell_state import ShellState
from labkit.clusters.providers.compose.shell_values import UNKNOWN, Status
from labkit.clusters.providers.docker import engine

# The long name stands for any WAL segment.
_ESSENTIAL = ("PG_VERSION", "base", "global", "global/pg_control", "pg_wal", f"pg_wal/{1:024}", "pg_xact")
# These may come or go before the next start.
_TRANSIENT = ("standby.signal", "recovery.signal", "recovery.conf", "recovery.done", "backup_label", "postmaster.pid")
_NO_FILE_TESTS = ("-t", "-v", "-o")  # They test a terminal, a variable and a shell option.
_MISSING, _AWAITED = "missing file ", "awaited "  # prefixes among the variables, so that each branch has its own
_BRACES = re.compile(r"(.*)\{([^{}]*)\}(.*)")  # /data/{base,global}/*


class StartFiles:
    """A container's files during a start. Changes are shared by all branches, so they only make a test unknown.

    `has_standby_signal` is whether that file is assumed to exist when the start begins; None leaves it unknown.
    """

    def __init__(
        self, container: engine.Container, data_directory: str, shell: ShellState, has_standby_signal: bool | None
    ) -> None:
        self.deleted: set[str] = set()  # globs of the paths that may be gone by now
        self.created: set[str] = set()  # paths that may exist by now
        self.backups: set[str] = set()  # the targets of pg_basebackup
        self.signal_test_scripts: list[str] = []  # the script of each test of standby.signal
        self._has_standby_signal = has_standby_signal
        self._data = data_directory
        self._shell = shell
        self._stat = cache(partial(engine.read_stat, container))
        self._read = cache(partial(servers.read_small_file, container))

    def test(self, option: str, path: str) -> Status:
        """Evaluate a file test such as `-s path`. The data directory and its PG_VERSION are assumed to exist."""
        if not path:
            return False
        path = self._shell.resolve(path)
        if path == f"{self._data}/standby.signal":
            self.signal_test_scripts.append(self._shell.script)
            return self._test_standby_signal(option, path)
        if self._is_unpredictable(path):
            return None
        if path in (self._data, f"{self._data}/PG_VERSION"):
            return _test_existing_file(option, is_folder=path == self._data, size=1)
        stat = self._stat(path)
        is_link = bool(stat.get("linkTarget"))
        if stat and not is_link:
            return _test_existing_file(option, is_folder=bool(stat["mode"] & servers.DIRECTORY_BIT), size=stat["size"])
        self._shell.variables[_MISSING + path] = "yes"
        if is_link or self._may_be_created(path) or option in _NO_FILE_TESTS:
            return None
        return False

    def _test_standby_signal(self, option: str, path: str) -> Status:
        """Return the assumed result of a test for the file's existence, unless the script may have created the file."""
        if option not in ("-e", "-f", "-r") or self._may_be_created(path):
            return None
        return self._has_standby_signal

    def _is_unpredictable(self, path: str) -> bool:
        """Return whether the container's present files say nothing about a path at this point of a start."""
        may_be_first_start = not self._data
        is_pattern = UNKNOWN in path or "*" in path
        may_be_deleted = any(fnmatchcase(f"{path}/", f"{deleted}/*") for deleted in self.deleted)
        return may_be_first_start or is_pattern or may_be_deleted or path.endswith(_TRANSIENT)

    def _may_be_created(self, path: str) -> bool:
        is_awaited = _AWAITED + _MISSING + path in self._shell.variables
        is_in_backup = any(_is_within(path, backup) for backup in self.backups - {self._data})
        return is_awaited or is_in_backup or any(_is_within(created, path) for created in self.created)

    def await_missing_files(self) -> None:
        """Make later tests unknown for the files that the current branch has found missing."""
        variables = self._shell.variables
        variables.update({_AWAITED + key: "yes" for key in variables if key.startswith(_MISSING)})

    def read_link(self, path: str) -> str:
        """Return the target of a symbolic link, or else the path itself."""
        return str(self._stat(self._shell.resolve(path)).get("linkTarget") or path)

    def load_program(self, name: str, *, tries_working_directory: bool = False) -> tuple[str, str | None]:
        """Find a program in PATH. Return its path, empty if it is missing, and its text, None if it has none."""
        folders = self._shell.variables.get("PATH", "").split(":")
        if "/" in name:
            folders = [""]
        elif tries_working_directory:
            folders = ["", *folders]
        for folder in folders:
            path = self._shell.resolve(posixpath.join(folder, name))
            if UNKNOWN not in path and self._stat(path):
                return path, self._read_text(path)
        return "", None

    def _read_text(self, path: str) -> str | None:
        """Return the text of an existing file; None if it is binary or too large to read."""
        stat = self._stat(path)
        content = self._read(stat.get("linkTarget") or path)
        is_unread = stat["size"] and not content
        return None if is_unread or b"\0" in content else content.decode(errors="replace")

    def has_version_file(self, folder: str) -> bool:
        """Return whether a folder certainly has a PG_VERSION, as a data directory and each database in it do."""
        return bool(self.test("-f", f"{folder}/PG_VERSION"))

    def may_hold_cluster(self, source: str) -> bool:
        """Return whether the source of a copy is a base backup, a remote `host:path` or a data directory."""
        folder = source.removesuffix("/*")
        return folder in self.backups or ":" in folder or self.has_version_file(folder)

    def may_be_standby_signal(self, path: str) -> bool:
        """Return whether a partly unknown path may be the standby.signal of the data directory."""
        pattern = path.replace(UNKNOWN, "*")
        return path.endswith("standby.signal") and fnmatchcase(f"{self._data}/standby.signal", pattern)

    def covers_data(self, pattern: str) -> bool:
        """Return whether a glob may match the data directory, a folder above it, or an essential part of it."""
        if braces := _BRACES.fullmatch(pattern):
            prefix, choices, suffix = braces.groups()
            return any(self.covers_data(prefix + choice + suffix) for choice in choices.split(","))
        data = PurePosixPath(self._data)
        paths = [data, *data.parents, *(data / name for name in _ESSENTIAL)]
        if UNKNOWN in pattern:  # Unlike a glob's *, unknown text may contain slashes.
            return any(fnmatchcase(str(path), pattern.replace(UNKNOWN, "*")) for path in paths)
        if pattern == ".":  # the normalized form of UNKNOWN/..
            return True
        return pattern.startswith(f"{data}/base/*") or any(path.match(pattern) for path in paths)


def _test_existing_file(option: str, *, is_folder: bool, size: int) -> Status:
    results = {"-e": True, "-r": True, "-d": is_folder, "-f": not is_folder, "-s": is_folder or size > 0}
    return results.get(option)


def _is_within(path: str, folder: str) -> bool:
    """Return whether a path is the folder, or is below it."""
    return f"{path}/".startswith(f"{folder}/")
