"""Warnings about an old primary in a Compose project: `docker compose up -d` starts it again after a failover."""

import contextlib
from collections.abc import Iterable

from labkit._internal.notices import log, log_notice
from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import sql
from labkit.clusters.node import Node
from labkit.clusters.providers.compose.project import LISTED_PROJECT
from labkit.clusters.providers.compose.records import UNFINISHED_UNDO, StackRecords
from labkit.clusters.providers.compose.replication import get_control
from labkit.errors import ClusterError


def describe_several_primaries(nodes: Iterable[Node]) -> ClusterError | None:
    """Return, without raising it, an error that names the primaries; None unless several nodes respond as one."""
    nodes, timelines = list(nodes), {}
    for node in nodes:
        with contextlib.suppress(ClusterError), node._own_session(connect_timeout=2) as connection:
            if sql.read_role(connection) == "primary":
                timelines[node.name] = sql.read_primary_timeline(connection)
    if len(timelines) < 2:
        return None
    listing = join_with_and(f"{name} (timeline {timeline})" for name, timeline in timelines.items())
    older = [name for name, timeline in timelines.items() if timeline < max(timelines.values())]
    remedy = f"stop {join_with_and(older)}, which a promotion has replaced" if older else "stop all but one of them"
    remedy += f": `.node({(older or ['NODE'])[0]!r}).stop()`"
    if (record := StackRecords.of(get_control(nodes[0])).read_failover()) and record.connection:
        remedy = UNFINISHED_UNDO
    return ClusterError(
        f"the cluster has more than one primary: {listing} accept writes that the others never get",
        remedy=make_text_remedy(remedy),
    )


def warn_about_several_primaries(nodes: Iterable[Node]) -> bool:
    """Log a warning if several nodes respond as primary, and return whether they do."""
    if error := describe_several_primaries(nodes):
        log.warning("%s", error)
    return error is not None


def warn_about_return(old: Node, *, is_fenced: bool) -> None:
    """Explain how to keep the old primary `old` down. `is_fenced` means that it has a standby.signal file."""
    role = (
        "a read-only server with outdated rows (labkit has created standby.signal in its data directory)"
        if is_fenced
        else "a second primary"
    )
    if get_control(old).cluster == LISTED_PROJECT:
        log_notice("`docker start %s` would start it again, as %s", old.name, role)
        return
    log_notice(
        "`docker compose up -d` would start %s again, as %s. To keep it down, name the services to start: "
        "`docker compose up -d --no-deps SERVICE`",
        old.name,
        role,
    )
