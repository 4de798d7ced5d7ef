"""Folders and files that belong to the account that servers run as."""

from __future__ import annotations

import shutil
from pathlib import Path

from labkit.clusters.system import background_agents, processes
from labkit.clusters.system.server_account import ServerAccount


def create_private_node_folder(folder: Path, account: ServerAccount) -> None:
    """Create a node's folder, owned by `account` and private to it."""
    # Mode 0711 lets the servers' account pass through the parent folder, while only the owner can list it.
    if not folder.parent.exists():
        folder.parent.mkdir(parents=True)
        folder.parent.chmod(0o711)
    folder.mkdir(exist_ok=True)
    folder.chmod(0o700)
    account.chown(folder)


def write_secret(file: Path, text: str, account: ServerAccount) -> None:
    """Write a new file that only `account` can read."""
    file.touch(mode=0o600)
    file.write_text(text + "\n", encoding="utf-8")
    account.chown(file)


def kill_processes_and_delete_folder(folder: Path) -> None:
    """Kill all agents and PostgreSQL processes in `folder`, which may hold several servers, and then delete it."""
    if not folder.exists():
        return
    background_agents.kill_all_agents(folder)
    processes.kill_processes_in_folder(folder)
    shutil.rmtree(folder)
