"""Recordings become a run directory."""

from __future__ import annotations

import contextlib
import math
import shutil
from collections import Counter
from collections.abc import Mapping

import numpy as np
import pandas as pd

from labkit._internal import files, paths
from labkit._internal.distribution import __version__
from labkit._internal.units import count
from labkit.errors import BadInput
from labkit.experiments.imported import cutting
from labkit.experiments.imported.cutting import Rounds, Stretch
from labkit.experiments.imported.recording import ONLY_SIDE, SECOND_NS, UNKNOWN_NS, Recording, check_size, too_long
from labkit.results import layout
from labkit.results.schema import DROPPED, IMPORTED, Comparison, Difference, ImportedBlock
from labkit.results.store import Run, RunStore

MOST_SIDES, MOST_WORKLOADS, MOST_BLOCKS = 12, 30, 2000
_ROW_GROUP = 250_000
_LONGEST_S = 400 * 86_400
_PAUSE = 0.1  # of a recording's time
_PAUSE_GAPS = 50  # mean distances between requests: chance does not make a pause so long


def keep(sides: Mapping[str, Rounds], tool: str, warmup_s: float = 0.0, left_out: Counter[str] | None = None) -> Run:
    """Store a complete run of these sides; the others are compared with the first.

    `left_out` counts the rows of the logs that are no request, by reason. Raises BadInput, and then leaves no run.
    """
    given = _requests(sides)
    sides = _checked(sides, warmup_s)
    left_out = (left_out or Counter[str]()) + Counter({"in the warm-up": given - _requests(sides)})
    stretches = cutting.stretches(sides)
    zero_ns = min(each.from_ns for each in stretches)
    first, *others = sides
    compared = [
        Comparison(arm=side, against=first, differs=[Difference(thing="side", before=first, after=side)])
        for side in others
    ]
    pauses = {id(each): _pause(side, each) for side, rounds in sides.items() for each in rounds.values()}
    parameters = {"tool": tool, "warmup_s": float(warmup_s)}
    run = RunStore(paths.runs()).create(IMPORTED, parameters, comparisons=compared, versions={"labkit": __version__})
    try:
        with run.driven() if files.HAS_LOCKS else contextlib.nullcontext():  # an import needs no Linux
            blocks = [_block(number, each, zero_ns, pauses[id(each.of)]) for number, each in enumerate(stretches)]
            for block, each in zip(blocks, stretches, strict=True):
                _write(run, block.block, each.rows, zero_ns)
            blocks[0].remarks.insert(0, _row_counts(_requests(sides), left_out))
            run.update(blocks=blocks)
            run.mark("complete")
    except BaseException:
        discard(run)  # the source is still there, and half of it is of no use
        raise
    return run


def _requests(sides: Mapping[str, Rounds]) -> int:
    return sum(len(each.rows) for rounds in sides.values() for each in rounds.values())


def _row_counts(counted: int, left_out: Counter[str]) -> str:
    reasons = "; ".join(f"{number:,}: {reason}" for reason, number in left_out.most_common())
    rows = f"{count(counted + left_out.total(), 'row')} read, {counted:,} counted, {left_out.total():,} left out"
    return f"{rows} ({reasons})." if reasons else f"{rows}."


def discard(run: Run) -> None:
    """Remove a run that was just made; `latest` is the one before it again."""
    shutil.rmtree(run.path, ignore_errors=True)
    with contextlib.suppress(OSError):
        (link := run.path.with_name(layout.LATEST)).unlink()
        if others := [path for path in RunStore(paths.runs()).paths() if path.parent == link.parent]:
            link.symlink_to(others[-1].name)


def check_counts(sides: int, workloads: int, rounds: int) -> None:
    """Raises BadInput if there are more than a run can show. `rounds`: those of all sides together."""
    counts = {"sides": (sides, MOST_SIDES), "workloads": (workloads, MOST_WORKLOADS)}
    problems = [f"there are {n:,} {what}; the limit is {most}" for what, (n, most) in counts.items() if n > most]
    if not problems and (n := rounds * workloads) > MOST_BLOCKS:
        problems.append(f"there are {n:,} rounds of all sides and workloads together; the limit is {MOST_BLOCKS:,}")
    if problems:
        raise BadInput(problems, subject="requests")


def _checked(sides: Mapping[str, Rounds], warmup_s: float) -> dict[str, Rounds]:
    if isinstance(warmup_s, bool) or not isinstance(warmup_s, int | float) or not 0 <= warmup_s < _LONGEST_S:
        raise BadInput(f"the warm-up is {warmup_s!r}; give 0 or more seconds")
    every = [each for rounds in sides.values() for each in rounds.values()]
    workloads = list({str(name): None for each in every for name in each.rows["workload"].unique()})
    check_size(_requests(sides), "all sides together")
    check_counts(len(sides), len(workloads), len(every))
    problems, warm = too_long([*sides, *workloads]), {}
    for side, rounds in sides.items():
        warm[side] = {number: each.after(warmup_s) for number, each in rounds.items()}
        for number, each in warm[side].items():
            where = each.files[0] if each.files else f"side {side}, round {number + 1}"
            if why := _unfit(each, warmup_s):
                problems.append(f"{where}: {why}")
    if problems:
        raise BadInput(problems[:20], subject="requests")
    return dict(warm)


def _unfit(recording: Recording, warmup_s: float) -> str:
    if recording.rows.empty:
        return f"no request is left after a warm-up of {warmup_s:g} s"
    from_ns, to_ns = recording.span_ns
    if to_ns - from_ns > _LONGEST_S * SECOND_NS:
        return f"its requests are {(to_ns - from_ns) // (86_400 * SECOND_NS):,} days apart; check the times"
    if to_ns - from_ns > 1:
        return ""
    if recording.tick_ns:
        return f"its times come in {_steps(recording)}, too few of them to tell a rate; record longer, or finer times"
    return "its requests take no time at all; check the times"


def _steps(recording: Recording) -> str:
    return "whole seconds" if recording.tick_ns == SECOND_NS else f"steps of {recording.tick_ns // SECOND_NS:,} s"


def _clock(recording: Recording) -> list[str]:
    """A remark on a coarse one."""
    said = f"Times come in {_steps(recording)}, so requests/s leaves out the first and the last of a recording."
    if recording.tick_ns > SECOND_NS:
        said += " Charts over time show all requests of a step in one second."
    return [said] * bool(recording.tick_ns)


def _pause(side: str, recording: Recording) -> list[str]:
    """A doubt, if nothing happened for long: an outage looks the same as two tests in one file."""
    gaps = np.diff(np.sort(recording.rows["end_ns"].to_numpy()))
    least = max(_PAUSE * gaps.sum(), _PAUSE_GAPS * gaps.sum() / max(len(gaps), 1), SECOND_NS, recording.tick_ns)
    if not len(gaps) or gaps.max() <= least or "requests/s" in recording.undecided:
        return []
    of = "" if side == ONLY_SIDE else f" of {side}"
    return [f"No request{of} ended for {math.floor(gaps.max() / SECOND_NS):,} s: that counts as measured time"]


def _block(number: int, stretch: Stretch, zero_ns: int, pause: list[str]) -> ImportedBlock:
    rows, of = stretch.rows, stretch.of
    failed = rows[rows["state"] != ""].groupby("state", observed=True)["error"]
    states = {str(state): int(n) for state, n in failed.size().items()}
    where = of.files[0] if len(of.files) == 1 else stretch.side
    return ImportedBlock(
        block=number,
        workload=stretch.workload,
        arm=stretch.side,
        round=stretch.round,
        from_ns=stretch.from_ns - zero_ns,
        warm_until_ns=stretch.from_ns - zero_ns,
        to_ns=stretch.to_ns - zero_ns,
        requests=len(rows),
        measured=len(rows) - states.get(DROPPED, 0),
        dropped=states.get(DROPPED, 0),
        sqlstates=states,
        problems={str(state): f"{where}: {words:.200}" for state, words in failed.first().items() if words},
        files=list(of.files),
        cut=stretch.cut,
        widened_by=stretch.widened_by,
        one_in=of.one_in,
        paced=of.paced,
        waits_recorded=bool(len(rows) and rows["wait_ns"].max() != UNKNOWN_NS),
        errors_recorded=of.errors_recorded,
        undecided=dict(of.undecided),
        doubts=[*of.doubts, *pause],
        remarks=[*of.remarks, *_clock(of)],
    )


def _write(run: Run, block: int, every: pd.DataFrame, zero_ns: int) -> None:
    every = every.sort_values("end_ns", kind="stable")
    with run.writer("ops", block) as part:
        for first in range(0, len(every), _ROW_GROUP):
            rows = every.iloc[first : first + _ROW_GROUP]
            n, state = len(rows), rows["state"].cat
            part.write(
                {
                    "block": np.full(n, block, np.int32),
                    "node": (np.zeros(n, np.int32), [""]),
                    "start_ns": (rows["end_ns"] - zero_ns - rows["latency_ns"]).to_numpy(),
                    "wait_ns": rows["wait_ns"].to_numpy(),
                    "latency_ns": rows["latency_ns"].to_numpy(),
                    "outcome": ((rows["state"] != "").to_numpy(np.int32), ["ok", "fail"]),
                    "sqlstate": (state.codes.to_numpy(np.int32), list(state.categories)),
                    "rows": np.full(n, -1, np.int32),
                }
            )
