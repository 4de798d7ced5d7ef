"""Folders and files that belong to the user that servers run as."""

from __future__ import annotations

import shutil
from pathlib import Path

from labkit.clusters.system import agents, processes
from labkit.clusters.system.account import Account


def make_folder(folder: Path, account: Account) -> None:
    """A folder for one node that belongs to the servers' user."""
    # Any user may enter the folder above, so that the servers' user gets through; only its owner may list it.
    if not folder.parent.exists():
        folder.parent.mkdir(parents=True)
        folder.parent.chmod(0o711)
    folder.mkdir(exist_ok=True)
    folder.chmod(0o700)
    account.give(folder)


def write_secret(file: Path, text: str, account: Account) -> None:
    """A new file that only the servers' user can read."""
    file.touch(mode=0o600)
    file.write_text(text + "\n", encoding="utf-8")
    account.give(file)


def remove(folder: Path) -> None:
    """End agents and whatever of PostgreSQL still works in `folder`, of one server or of several, then delete it."""
    if not folder.exists():
        return
    agents.end_all(folder)
    processes.end_within(folder)
    shutil.rmtree(folder)
