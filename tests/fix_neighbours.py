"""Two unprivileged OS users: a student who runs labkit, and another user. Switching between them requires root."""

from __future__ import annotations

import dataclasses
import os
import pwd
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from fix_cli import LABKIT
from fix_cluster import folder_for_servers, in_memory

# Existing Debian accounts that own no files, so that the tests need not create accounts.
ACCOUNTS = ("games", "news")


@dataclasses.dataclass(frozen=True)
class User:
    name: str
    uid: int
    gid: int
    home: Path
    """Others may enter and list it, as on many servers."""

    @property
    def data(self) -> Path:
        return self.home / "labkit"

    def options(self, **environment: str) -> dict:
        """Return the subprocess arguments that start a program as this user."""
        kept = {name: os.environ[name] for name in ("PATH", "LABKIT_PORTS", "LABKIT_PG_BIN") if name in os.environ}
        own = {"HOME": str(self.home), "USER": self.name, "LANG": "C.UTF-8", "LABKIT_DATA": str(self.data)}
        who = {"user": self.uid, "group": self.gid, "extra_groups": [], "umask": 0o022}
        return who | {"cwd": self.home, "env": kept | own | environment, "stdin": subprocess.DEVNULL, "text": True}

    def run(self, *command: str | Path, **environment: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, capture_output=True, timeout=120, check=False, **self.options(**environment))

    def labkit(self, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return self.run(LABKIT, *words, **environment)

    def python(self, code: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self.run(sys.executable, "-c", code, *arguments)


def _user(name: str) -> Iterator[User]:
    if os.geteuid() != 0 or name not in {entry.pw_name for entry in pwd.getpwall()}:
        pytest.skip(f"only root can be two other users, {' and '.join(ACCOUNTS)}")
    entry = pwd.getpwnam(name)
    with folder_for_servers(in_memory()) as home:
        os.chown(home, entry.pw_uid, entry.pw_gid)
        home.chmod(0o755)
        user = User(name, entry.pw_uid, entry.pw_gid, home)
        if user.run("/bin/sh", "-c", '"$0" -c "import labkit"', sys.executable).returncode:
            pytest.skip("ordinary users cannot reach this installation of labkit")
        yield user
        if (user.data / "clusters").exists():
            user.labkit("down", "--all", "--purge")


@pytest.fixture(scope="module")
def student() -> Iterator[User]:
    yield from _user(ACCOUNTS[0])


@pytest.fixture(scope="module")
def neighbour() -> Iterator[User]:
    yield from _user(ACCOUNTS[1])
