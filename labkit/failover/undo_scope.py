"""What an undo would discard, according to the nodes' timeline histories.

The record of the failover proves nothing by itself, because users also promote and rebuild nodes without labkit.
"""

import datetime as dt
import itertools
import sys
from collections.abc import Iterator, Sequence

from labkit._internal.number_formatting import join_with_and
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.compose import checks, records
from labkit.clusters.providers.compose.replication import get_control
from labkit.clusters.replication.timeline_history import TimelineHistory
from labkit.errors import Declined
from labkit.failover import offline_state

_MIN_SEGMENT_BYTES = 2**20
_STATE_OFFSET, _PRIMARY_STATES = 16, (1, 6)  # ControlFileData.state in pg_control: DB_SHUTDOWNED and DB_IN_PRODUCTION


class UndoScope:
    """A survey of the data directories, which changes nothing. Raises Declined if one cannot be read.

    Attributes:
        kept: the nodes that were never on the old primary's timeline, such as the primary before it. They may have the
            only copy of rows from before the failover, so an undo leaves them unchanged.
        contradictions: the reasons why an undo would discard more than the writes since one promotion.
    """

    def __init__(self, nodes: Sequence[Node], record: records.FailoverRecord) -> None:
        self._record, self._promoted_at = record, record.promoted_at
        self.kept: list[Node] = []
        self.contradictions = [f"{record.old} no longer has the data of this cluster"]
        if old := next((node for node in nodes if node.name == record.old and _has_data(node)), None):
            with get_control(old).reuse_sidecar():
                self._histories = {node: _read_history(node) for node in nodes if _has_data(node)}
                self.contradictions = list(self._compare_histories(old))

    def describe(self) -> str:
        """Name the future primary, the nodes whose data is replaced, and the moment after which writes are lost."""
        old, kept = self._record.old, [node.name for node in self.kept]
        others = join_with_and([name for name in self._record.nodes if name not in (old, *kept)] or ["no node"])
        moment = dt.datetime.fromtimestamp(self._promoted_at, dt.UTC)
        text = (
            f"an undo makes {old} the primary again, replaces the data of {others}, and so discards everything that "
            f"was written there since the failover at {moment:%Y-%m-%d %H:%M:%S} UTC"
        )
        return f"{text}; it leaves {join_with_and(kept)} unchanged" if kept else text

    def _compare_histories(self, old: Node) -> Iterator[str]:
        base, timeline = self._histories[old], self._record.timeline
        if base.timeline > timeline or get_control(old).has_timeline(timeline + 1):
            yield f"{old.name} has followed the new primary or was promoted, so there is no earlier state to go back to"
            return
        if base.timeline < timeline:
            yield f"{old.name} is on timeline {base.timeline}, so it lacks the writes of timeline {timeline}"
            return
        fork_lsns = {node: each.common_wal_end(base) for node, each in self._histories.items() if node is not old}
        self.kept = [node for node, lsn in fork_lsns.items() if lsn == 0]
        promoted = {node: self._histories[node] for node, lsn in fork_lsns.items() if lsn}
        for node, history in promoted.items():
            began_at = records.read_promotion_time(get_control(node), history.timeline)
            self._promoted_at = min(self._promoted_at, began_at or self._promoted_at)
        if self._has_several_promotions(promoted):
            listing = join_with_and(f"{node.name} (timeline {self._histories[node].timeline})" for node in fork_lsns)
            yield (
                f"labkit's record goes back to {old.name} (timeline {timeline}), but the data of {listing} shows more "
                "than one promotion since then, so an undo would discard writes from before the last one"
            )
        fork_lsn = max(filter(None, fork_lsns.values()), default=0)
        # After pg_switch_wal(), a timeline forks at the start of the next segment, beyond the last record.
        if fork_lsn % _MIN_SEGMENT_BYTES and (offline_state.read_last_lsn(old) or fork_lsn) < fork_lsn:
            yield f"the WAL of {old.name} ends before the promotion, so it lacks writes from before the failover"

    def _has_several_promotions(self, promoted: dict[Node, TimelineHistory]) -> bool:
        if any(history.forks[history.timeline].parent != self._record.timeline for history in promoted.values()):
            return True
        if any(one.find_divergence_lsn(other) for one, other in itertools.combinations(promoted.values(), 2)):
            return True
        if self._record.is_replacing:  # the undo itself has changed the files that are read below
            return False
        # A replica that is restarted without standby.signal becomes a primary, but begins no timeline.
        others = [node for node in self._histories if node.name != self._record.old and node not in self.kept]
        former = [node for node in others if _last_ran_as_primary(node)]
        # If the node of a later promotion has lost its data, the only trace is the primary that was fenced for it.
        has_missing_node = len(self._histories) < len(self._record.nodes)
        return len(former) > 1 or (has_missing_node and any(get_control(node).has_standby_signal() for node in former))


def _has_data(node: Node) -> bool:
    """Return whether the node has this cluster's data, and a server has run on it."""
    control = get_control(node)
    return not any(checks.find_replaced_data(control)) and bool(control.read_file("postmaster.opts", 0, 1))


def _read_history(node: Node) -> TimelineHistory:
    if history := offline_state.read_timeline_history(node):
        return history
    reason = "its pg_wal cannot be read, so labkit does not know what an undo would discard"
    remedy = make_text_remedy("stop its container if it keeps restarting, and see `check()`")
    raise Declined(reason, node=node.name, remedy=remedy)


def _last_ran_as_primary(node: Node) -> bool:
    if role := query_role_or_none(node):
        return role == "primary"
    control = get_control(node)
    state = int.from_bytes(control.read_file("global/pg_control", _STATE_OFFSET, 4), sys.byteorder)
    return state in _PRIMARY_STATES and not control.read_file("backup_label", 0, 1)  # a backup has its source's state
