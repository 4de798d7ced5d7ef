"""`labkit.replay`: chooses failover trials, builds their animation frames, and shows them in notebooks and reports.

Near an event such as a fault or a promotion, every sample of the WAL positions becomes a frame. Between events, only a
few samples do.
"""

import bisect
import math
from collections.abc import Callable, Sequence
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
    record, later_tenures = views.record, views.losses.tenures[1:]
    key_times = [record.fault_ns, *record.held_back_ns.values(), *(tenure.from_ns for tenure in later_tenures)]
    key_times += [int(tenure.acknowledged.done_ns[0]) for tenure in later_tenures if len(tenure.acknowledged.done_ns)]
    key_times += [
        int(rows.done_ns[-1]) for node, rows in record.acknowledged.items() if node != record.new and len(rows.done_ns)
    ]
    # Ignore events long after the writers stopped: they would squeeze the failover into a corner of the time slider.
    latest_ns = record.to_ns + (record.to_ns - record.from_ns) // 2
    recovery_times = [at_ns for at_ns in (record.healed_ns, views.recovered_ns, record.back_ns) if at_ns < latest_ns]
    sample_times = sorted({sample.asked_ns for samples in record.samples.values() for sample in samples})
    first_ns = max(
        record.from_ns,
        min(key_times) - _MARGIN_NS,
        *(min(samples[0].asked_ns, record.from_ns + NS_PER_SECOND) for samples in record.samples.values()),
    )
    # Start a little after the writers did, so that the first frame has earlier rows to compute a write rate from.
    first_ns = min(max(first_ns, record.from_ns + 2 * _STEP_NS), record.fault_ns)
    last_ns = max(key_times + recovery_times) + _MARGIN_NS if later_tenures or recovery_times else record.to_ns
    last_ns = max(min(last_ns, max(record.to_ns, *recovery_times, first_ns)), *key_times)
    sample_times = [
        at_ns for at_ns in sample_times or range(first_ns, last_ns + 1, _STEP_NS) if first_ns <= at_ns <= last_ns
    ]
    even_indexes = np.searchsorted(sample_times, np.linspace(first_ns, last_ns, _EVENLY_SPACED_FRAMES))
    frame_times = {sample_times[min(index, len(sample_times) - 1)] for index in even_indexes.tolist() if sample_times}
    for key_ns in key_times:
        start, end = (bisect.bisect(sample_times, key_ns + offset) for offset in (-_DENSE_WINDOW_NS, _DENSE_WINDOW_NS))
        frame_times.update(sample_times[start:end])
    events = {
        *key_times,
        *recovery_times,
        *(at_ns for at_ns, _ in record.steps),
        *(tenure.from_ns - NS_PER_MS for tenure in later_tenures),
    }
    events |= {record.follow_ns, record.to_ns, last_ns} if not record.samples else set()
    # Frame times are stored in milliseconds. Of two frames in the same millisecond, keep the later.
    candidates = sorted(at_ns for at_ns in frame_times | events if first_ns <= at_ns <= last_ns)
    kept = [candidates[-1]]
    for at_ns in reversed(candidates):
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
        kinds = {getattr(block, "trouble", None) or block.comparison_group_key: block for block in reversed(blocks)}
        return sorted(kinds.items(), key=lambda item: item[1].block)[:_MAX_CLIPS]
    losing = [trial for trial in trials if _count_lost_rows(trial)]
    lossless = [trial for trial in trials if trial.counts and not _count_lost_rows(trial) and trial.new != trial.old]
    sync_losing = [trial for trial in losing if trial.replication.guaranteed_replicas]
    sync_lossless = [trial for trial in lossless if trial.replication.guaranteed_replicas]
    async_lossless = [trial for trial in lossless if not trial.replication.guaranteed_replicas]
    criteria: list[tuple[str, Sequence[FailoverBlockBase], Callable[[FailoverBlockBase], object]]] = [
        ("Synchronous, yet rows lost", sync_losing, _count_lost_rows),
        ("Most rows lost", losing, _count_lost_rows),
        ("Synchronous, none lost", sync_lossless, _rank_lossless_trial),
        ("Two primaries", [trial for trial in trials if _count_split_brain_rows(trial)], _count_split_brain_rows),
        ("Fewest rows lost", losing, lambda trial: -_count_lost_rows(trial)),
        ("Longest outage", trials, _outage_ms),
        ("Asynchronous, none lost", async_lossless, _rank_lossless_trial),
        ("Shortest outage", trials, lambda trial: -_outage_ms(trial)),
    ]
    chosen: dict[int, tuple[str, Block]] = {}
    for label, candidates, key in criteria:
        if candidates:
            best = max(candidates, key=key)  # type: ignore[arg-type]
            chosen.setdefault(best.block, (label, best))
    for trial in trials if len(trials) <= _MAX_CLIPS else ():
        chosen.setdefault(trial.block, (f"Trial {trial.block}: {trial.fault}", trial))
    return list(chosen.values())[:_MAX_CLIPS]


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
