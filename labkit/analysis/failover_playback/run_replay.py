"""`labkit.replay`: chooses failover trials, builds their animation frames, and shows them in notebooks and reports.

Near an event such as a fault or a promotion, every sample of the WAL positions becomes a frame. Between events, only a
few samples do.
"""

import bisect
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape

import numpy as np

from labkit.analysis.animation import (
    Frame,
    ReplayClip,
    ServerView,
    WriterStats,
    build_replay_cell_output,
    render_replay_html,
    to_plain_text,
)
from labkit.analysis.failover_playback import narration, run_reader
from labkit.analysis.failover_playback.failover_record import NS_PER_MS, NS_PER_SECOND, FailoverRecord
from labkit.analysis.failover_playback.loss_bounds import LossEstimator
from labkit.analysis.failover_playback.server_views import ServerViewBuilder
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output, display_outputs
from labkit.errors import BadInput
from labkit.results.schema import Block, BuiltinFailoverBlock, FailoverBlockBase, ManagedFailoverBlock
from labkit.results.store import Run, open_run

_MAX_LISTED = 12
_MAX_CLIPS = 6

_EVENLY_SPACED_FRAMES = 70
_STEP_NS = 50 * NS_PER_MS
_DENSE_WINDOW_NS = 200 * NS_PER_MS
_MARGIN_NS = 5 * NS_PER_SECOND
_MIN_ROWS_PER_RATE = 40


def build_clip(record: FailoverRecord, label: str, description: str = "") -> ReplayClip:
    """Build the animation of one failover, as a ReplayClip.

    The first frame shown is the split brain, if there was one. Otherwise it is the frame just before the promotion
    or, without a promotion, the frame with the most rows at risk.
    """
    views = ServerViewBuilder(LossEstimator(record))
    times = choose_frame_times(views)
    marks = tuple(
        mark for mark in narration.build_event_marks(views, times[0]) if mark.time_s <= (times[-1] - times[0]) / 1e9
    )
    frames = []
    for before_ns, at_ns in zip([times[0], *times], times, strict=False):
        servers = views.build_views(at_ns)
        headline, hint = narration.narrate_moment(views, servers, at_ns)
        writers = _compute_writer_stats(views, servers, before_ns, at_ns)
        time_s, at_risk = (at_ns - times[0]) / 1e9, _count_rows_at_risk(servers, record.new)
        frames.append(Frame(time_s, headline, hint, servers, writers, at_risk=at_risk, marks=marks, noun="row"))
    first_frame = max(frames[bisect.bisect_left(times, record.fault_ns) :], key=lambda frame: frame.at_risk or 0)
    for successor in views.losses.tenures[1:2]:
        first_frame = frames[max(0, bisect.bisect_left(times, successor.from_ns) - 1)]
    split_brain = [
        frame for frame in frames if any(server.alone for server in frame.servers if server.name != record.new)
    ]
    note = f"{description} {narration.explain_row_count_precision(views)}".strip()
    return ReplayClip(label, frames, (split_brain or [first_frame])[-1].time_s, note)


def choose_frame_times(views: ServerViewBuilder) -> list[int]:
    """Choose the times of the animation's frames.

    Frames are placed only at events and samples, because the servers' state between those times is unknown.
    """
    record = views.record
    key_times = _list_key_times(views)
    recovery_times = _list_recovery_times(views)
    first_ns = _choose_start_ns(record, key_times)
    last_ns = _choose_end_ns(views, first_ns, key_times, recovery_times)

    sample_times = _list_sample_times(record, first_ns, last_ns)
    times = _select_evenly_spaced_times(sample_times, first_ns, last_ns)
    for key_ns in key_times:  # Near these events, every sample becomes a frame.
        start = bisect.bisect(sample_times, key_ns - _DENSE_WINDOW_NS)
        end = bisect.bisect(sample_times, key_ns + _DENSE_WINDOW_NS)
        times.update(sample_times[start:end])

    times.update(key_times, recovery_times)
    times.update(step_ns for step_ns, _ in record.steps)
    times.update(tenure.from_ns - NS_PER_MS for tenure in views.losses.tenures[1:])  # just before each promotion
    if not record.samples:
        times.update([record.follow_ns, record.to_ns, last_ns])
    return _keep_one_time_per_millisecond(at_ns for at_ns in times if first_ns <= at_ns <= last_ns)


def _list_key_times(views: ServerViewBuilder) -> list[int]:
    """List the times of the events that a replay must show.

    These are the fault, the start of each induced lag, each promotion, each promoted node's first commit, and each
    former primary's last commit.
    """
    record = views.record
    times = [record.fault_ns, *record.held_back_ns.values()]
    for tenure in views.losses.tenures[1:]:
        times.append(tenure.from_ns)
        if len(tenure.acknowledged.done_ns):
            times.append(int(tenure.acknowledged.done_ns[0]))
    for node, rows in record.acknowledged.items():
        if node != record.new and len(rows.done_ns):
            times.append(int(rows.done_ns[-1]))
    return times


def _list_recovery_times(views: ServerViewBuilder) -> list[int]:
    """List the times at which the fault was removed, the failed node came back, and that node rejoined as a replica."""
    record = views.record
    # Ignore events long after the writers stopped: they would squeeze the failover into a corner of the time slider.
    latest_ns = record.to_ns + (record.to_ns - record.from_ns) // 2
    return [at_ns for at_ns in (record.healed_ns, views.recovered_ns, record.back_ns) if at_ns < latest_ns]


def _choose_start_ns(record: FailoverRecord, key_times: Sequence[int]) -> int:
    """Choose the start of the replay: shortly before the first event, and no later than the fault."""
    # Start a little after the writers did, so that the first frame has earlier rows to compute a write rate from.
    start_ns = max(min(key_times) - _MARGIN_NS, record.from_ns + 2 * _STEP_NS)
    for samples in record.samples.values():  # Wait up to a second for each node's first sample.
        start_ns = max(start_ns, min(samples[0].asked_ns, record.from_ns + NS_PER_SECOND))
    return min(start_ns, record.fault_ns)


def _choose_end_ns(
    views: ServerViewBuilder, first_ns: int, key_times: Sequence[int], recovery_times: Sequence[int]
) -> int:
    """Choose the end of the replay: shortly after the last event or, if nothing recovered, when the writers stopped."""
    record = views.record
    has_promotion = len(views.losses.tenures) > 1
    end_ns = record.to_ns
    if has_promotion or recovery_times:
        end_ns = max([*key_times, *recovery_times]) + _MARGIN_NS
    recorded_until_ns = max(record.to_ns, first_ns, *recovery_times)
    end_ns = min(end_ns, recorded_until_ns)
    return max(end_ns, *key_times)


def _list_sample_times(record: FailoverRecord, first_ns: int, last_ns: int) -> list[int]:
    """List the times of all nodes' samples within a span, in order. For a run without samples, use a regular grid."""
    times: set[int] = set()
    for samples in record.samples.values():
        times.update(sample.asked_ns for sample in samples)
    if not times:
        return list(range(first_ns, last_ns + 1, _STEP_NS))
    return sorted(at_ns for at_ns in times if first_ns <= at_ns <= last_ns)


def _select_evenly_spaced_times(sample_times: Sequence[int], first_ns: int, last_ns: int) -> set[int]:
    """Select the next sample after each point of an even grid over a span, or the last sample if none follows."""
    if not sample_times:
        return set()
    indexes = np.searchsorted(sample_times, np.linspace(first_ns, last_ns, _EVENLY_SPACED_FRAMES))
    return {sample_times[min(index, len(sample_times) - 1)] for index in indexes.tolist()}


def _keep_one_time_per_millisecond(times: Iterable[int]) -> list[int]:
    """Sort the times. Of two that are less than 1 ms apart, keep the later: frame times are stored in milliseconds."""
    latest_first = sorted(times, reverse=True)
    kept = [latest_first[0]]
    for at_ns in latest_first:
        if kept[-1] - at_ns >= NS_PER_MS:
            kept.append(at_ns)
    return kept[::-1]


def _compute_writer_stats(
    views: ServerViewBuilder, servers: Sequence[ServerView], before_ns: int, at_ns: int
) -> WriterStats:
    """Return the writers' row count, write rate and target servers at `at_ns`.

    The rate is measured since the previous frame, or over a longer window if too few rows were written since then.
    """
    record, per_s, targets = views.record, 0.0, []
    for server in servers:
        rows = record.acknowledged.get(server.name)
        if rows is None or server.role != "primary" or server.state != "up" or server.cut_off or at_ns > record.to_ns:
            continue
        if not (row_count := rows.count_until(at_ns)):
            continue
        window_start_ns = max(int(rows.done_ns[max(0, row_count - _MIN_ROWS_PER_RATE)]), at_ns - NS_PER_SECOND)
        since_ns = min(before_ns, at_ns - _STEP_NS, window_start_ns)
        since_ns = min(max(since_ns, int(rows.done_ns[0])), at_ns - _STEP_NS)
        mean_gap_ns = (int(rows.done_ns[row_count - 1]) - since_ns) / max(1, row_count - rows.count_until(since_ns))
        if at_ns - rows.done_ns[row_count - 1] <= max(2 * _STEP_NS, 20 * mean_gap_ns):
            per_s += (row_count - rows.count_until(since_ns)) / (at_ns - since_ns) * NS_PER_SECOND
            targets.append(server.name)
    targets = targets or ([views.losses.tenure_at(at_ns).node] if at_ns <= record.to_ns else [])
    return WriterStats(views.losses.acknowledged_count(at_ns), round(per_s), tuple(targets))


def _count_rows_at_risk(servers: Sequence[ServerView], final_primary: str | None) -> int:
    """Count the rows that the most advanced replica is certainly missing.

    During a split brain, count instead the rows that exist only on the primary that will be discarded.
    """
    diverged = [server.alone for server in servers if server.alone and server.name != final_primary]
    missing = [server.lacks for server in servers if server.role == "replica" and server.lacks is not None]
    return min(diverged or missing, default=0)


@dataclass(frozen=True, repr=False)
class Replay:
    """The failovers of a run as animations. A notebook shows them with a time slider. Falsy if there are none."""

    run_id: str
    clips: Sequence[ReplayClip]

    def __bool__(self) -> bool:
        return bool(self.clips)

    def html(self, *, with_script: bool = True) -> str:
        """Return the replay as HTML. With `with_script=False`, add `build_animation_script()` to the page below it."""
        return render_replay_html(self.clips, with_script=with_script) if self else f"<p>{escape(repr(self))}</p>"

    def _repr_html_(self) -> str:
        return self.html()

    def _ipython_display_(self) -> None:
        """Show the replay, then each failover's outcome as text, which stays visible if a viewer strips scripts."""
        replays = [CellOutput(build_replay_cell_output(self.clips))] if self else []
        display_outputs([*replays, build_html_output(*repr(self).splitlines())])

    def __repr__(self) -> str:
        lines = [f"{clip.label}: {to_plain_text(clip.frames[-1].story)}" for clip in self.clips]
        return "\n".join(lines) or f"{self.run_id} has no failover to replay."


def replay(run: Run | str, trial: int | None = None) -> Replay:
    """Replay a run's failover with a time slider, showing at each moment what promoting each replica would lose.

    If the run has many trials, the most instructive few are shown; `trial` selects one by its block number. The replay
    uses only recorded data and needs no server. Raises BadInput for an unknown trial, and RunNotFound or RunUnreadable
    if the run cannot be opened.
    """
    if not isinstance(run, Run | str):
        raise BadInput(f"run: a {type(run).__name__} is not a run or a run id")
    run = open_run(run) if isinstance(run, str) else run
    blocks = run_reader.find_failovers(run)
    requested = [
        (block.comparison_group_key, block) for block in blocks if block.block == trial and not isinstance(trial, bool)
    ]
    if trial is not None and not requested:
        numbers = [str(block.block) for block in blocks]
        listed = ", ".join(numbers if len(numbers) <= _MAX_LISTED else [*numbers[:3], "…", numbers[-1]])
        hint = f"there are {listed}" if numbers else "it has none"
        raise BadInput(f"trial: {trial!r} is not a failover of {run.id}; {hint}")
    records = ((label, run_reader.read_failover(run, block)) for label, block in requested or _select_trials(blocks))
    clips = [
        build_clip(record, label, f"Trial {record.block}: {record.title}." if len(blocks) > 1 else "")
        for label, record in records
        if record
    ]
    return Replay(run.id, clips)


def _select_trials(blocks: Sequence[Block]) -> list[tuple[str, Block]]:
    """Choose a few instructive trials, each with a short label."""
    trials = [block for block in blocks if isinstance(block, FailoverBlockBase)]
    if len(blocks) == 1 or not trials:
        return _select_first_block_of_each_kind(blocks)[:_MAX_CLIPS]
    chosen: dict[int, tuple[str, Block]] = {}
    for label, trial in _find_notable_trials(trials).items():
        chosen.setdefault(trial.block, (label, trial))
    if len(trials) <= _MAX_CLIPS:  # There is room for the remaining trials too.
        for trial in trials:
            chosen.setdefault(trial.block, (f"Trial {trial.block}: {trial.fault}", trial))
    return list(chosen.values())[:_MAX_CLIPS]


def _select_first_block_of_each_kind(blocks: Sequence[Block]) -> list[tuple[str, Block]]:
    """Select one block for each fault of a routing trial, or else for each comparison group, and label it with that."""
    first_by_kind: dict[str, Block] = {}
    for block in blocks:
        kind = getattr(block, "trouble", None) or block.comparison_group_key
        first_by_kind.setdefault(kind, block)
    return sorted(first_by_kind.items(), key=lambda item: item[1].block)


def _find_notable_trials(trials: Sequence[FailoverBlockBase]) -> dict[str, FailoverBlockBase]:
    """Return the trial that best fits each label, if any does. The most instructive labels come first."""
    losing = [trial for trial in trials if _count_lost_rows(trial)]
    lossless = [trial for trial in trials if _is_lossless_promotion(trial)]
    sync_losing = [trial for trial in losing if trial.replication.guaranteed_replicas]
    sync_lossless = [trial for trial in lossless if trial.replication.guaranteed_replicas]
    async_lossless = [trial for trial in lossless if not trial.replication.guaranteed_replicas]
    split_brain = [trial for trial in trials if _count_split_brain_rows(trial)]
    notable: dict[str, FailoverBlockBase] = {}
    if sync_losing:
        notable["Synchronous, yet rows lost"] = max(sync_losing, key=_count_lost_rows)
    if losing:
        notable["Most rows lost"] = max(losing, key=_count_lost_rows)
    if sync_lossless:
        notable["Synchronous, none lost"] = max(sync_lossless, key=_rank_lossless_trial)
    if split_brain:
        notable["Two primaries"] = max(split_brain, key=_count_split_brain_rows)
    if losing:
        notable["Fewest rows lost"] = min(losing, key=_count_lost_rows)
    notable["Longest outage"] = max(trials, key=_outage_ms)
    if async_lossless:
        notable["Asynchronous, none lost"] = max(async_lossless, key=_rank_lossless_trial)
    notable["Shortest outage"] = min(trials, key=_outage_ms)
    return notable


def _is_lossless_promotion(trial: FailoverBlockBase) -> bool:
    """Return whether another node became the primary, and the audit found no lost rows."""
    if not trial.counts:
        return False
    return trial.new != trial.old and not trial.counts.lost


def _count_lost_rows(trial: FailoverBlockBase) -> int:
    return trial.counts.lost if trial.counts else 0


def _rank_lossless_trial(trial: FailoverBlockBase) -> tuple[int, bool, bool]:
    """Return a sort key that favours instructive trials among those that lost no rows.

    Prefer trials in which promoting the other replica would have lost the most rows. Break ties in favour of trials
    with a lagging or partitioned node, and then of those with `synchronous_commit=on`.
    """
    other_replica_loss = trial.other_lost or 0 if isinstance(trial, BuiltinFailoverBlock) else 0
    return other_replica_loss, trial.fault.endswith(("behind", "cut-off")), trial.level == "on"


def _count_split_brain_rows(trial: FailoverBlockBase) -> int:
    """Count the rows that each primary acknowledged in a split brain, and return the smaller count; 0 without one."""
    split_brain = trial.split_brain if isinstance(trial, ManagedFailoverBlock) else None
    return min(split_brain.acknowledged.values(), default=0) if split_brain else 0


def _outage_ms(trial: FailoverBlockBase) -> float:
    return math.inf if trial.rto_ms is None else trial.rto_ms
