"""Compose projects in which an HA manager, such as Patroni, chooses the primary and configures replication."""

import re
from collections.abc import Iterable, Sequence
from typing import Literal

from labkit._internal.remedies import make_text_remedy
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.compose.containers import ServerControl
from labkit.clusters.providers.compose.servers import list_commands
from labkit.clusters.waiting import wait_until
from labkit.errors import Declined, WaitTimeout

Task = Literal["promotion", "upstream", "synchronous", "restart"]
PROMOTION_DEADLINE_S = 120.0
# Under an emulator, the interpreter appears twice: as the executable, and as argv[0].
_PROGRAM = re.compile(r"(?:\S*python[\d.]*\s+(?:-\w\s+)*)*(?:\S*/)?(patroni|pg_autoctl|repmgrd|stolon-keeper)\b")
_NAMES = {"patroni": "Patroni", "pg_autoctl": "pg_auto_failover", "repmgrd": "repmgr", "stolon-keeper": "Stolon"}
_TASKS: dict[Task, str] = {
    "promotion": "chooses the primary",
    "upstream": "sets primary_conninfo",
    "synchronous": "sets synchronous_standby_names",
    "restart": "restarts the servers",
}
_COMMANDS: dict[tuple[str, Task], str] = {
    ("Patroni", "promotion"): "patronictl switchover",
    ("Patroni", "upstream"): "patronictl switchover",
    ("Patroni", "synchronous"): "patronictl edit-config --set synchronous_mode=quorum",
    ("Patroni", "restart"): "patronictl restart",
    ("pg_auto_failover", "promotion"): "pg_autoctl perform promotion",
    ("pg_auto_failover", "synchronous"): "pg_autoctl set formation number-sync-standbys",
    ("repmgr", "promotion"): "repmgr standby switchover",
    ("repmgr", "upstream"): "repmgr standby follow",
}
_UNMANAGED: set[tuple[str, Task]] = {("repmgr", "synchronous")}


def find_manager(nodes: Iterable[Node]) -> str:
    """Return the name of the HA manager whose process runs in a node's container; empty if there is none."""
    for node in nodes:
        if isinstance(node.control, ServerControl) and node.control.running():
            for match in filter(None, map(_PROGRAM.match, list_commands(node.control.container()))):
                return _NAMES[match[1]]
    return ""


def check_unmanaged(nodes: Iterable[Node], task: Task) -> None:
    """Raise Declined, with the manager's own command, if an HA manager is responsible for `task`."""
    if (manager := find_manager(nodes)) and (manager, task) not in _UNMANAGED:
        command = _COMMANDS.get((manager, task))
        remedies = [make_text_remedy(f"run `{command}` in a node's container" if command else f"use {manager}'s tools")]
        if task == "promotion":
            remedies.append(make_text_remedy("kill the primary, and call `failover()` to wait for the new one"))
        raise Declined(f"{manager} runs this cluster and {_TASKS[task]}, so labkit does not", remedy=remedies)


def wait_for_promotion(nodes: Sequence[Node], manager: str, old: Node | None) -> Node:
    """Wait until exactly one node is a primary, and it is not `old`; return it. Raises WaitTimeout."""

    def find_new_primary() -> Node | None:
        primaries = [node for node in nodes if query_role_or_none(node) == "primary"]
        return primaries[0] if len(primaries) == 1 and primaries[0] is not old else None

    try:
        return wait_until(find_new_primary, PROMOTION_DEADLINE_S, f"{manager} to promote a replica", interval_s=0.2)
    except WaitTimeout as error:
        error.remedies = (make_text_remedy("`docker logs` of a replica shows the manager's reasons"),)
        raise
