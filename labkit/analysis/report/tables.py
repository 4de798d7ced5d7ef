"""Frames as tables to read: numbers rounded, units in the labels, one DataFrame of text each.

pandas escapes the cells when it shows such a frame as HTML, so text that a server sent is safe in it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import pandas as pd

from labkit._internal.units import MIB, count, gib
from labkit.analysis import frames
from labkit.analysis.answers import changes
from labkit.analysis.frames.diagnosis import DEVIATION_LIMIT
from labkit.analysis.frames.interleaved_turns import paired_rates
from labkit.analysis.frames.rows import each, matching
from labkit.analysis.statistics import compare
from labkit.analysis.statistics.bottleneck import UNKNOWN as UNKNOWN_LIMIT
from labkit.analysis.statistics.bottleneck import WORDS, interventions, more_connections
from labkit.analysis.statistics.bottleneck import bottleneck as find_bottleneck
from labkit.analysis.statistics.compare import Side
from labkit.analysis.words import UNKNOWN, Omitted, Table, Words, arm_words, cores, instead, interval, number, percent
from labkit.results.checkers import evidence
from labkit.results.store import Run

FIGURES = {
    "requests": "requests",
    "requests_per_s": "requests/s",
    "mean_ms": "mean, ms",
    "p50_ms": "p50, ms",
    "p90_ms": "p90, ms",
    "p95_ms": "p95, ms",
    "p99_ms": "p99, ms",
    "max_ms": "max, ms",
    "errors": "errors",
}
"""The figures that every load has, and their labels."""
_OPEN_FIGURES = {
    "offered_per_s": "asked for/s",
    "dropped": "dropped",
    "service_p50_ms": "service p50, ms",
    "service_p99_ms": "service p99, ms",
}


def figures(frame: pd.DataFrame, *names: str) -> dict[str, pd.Series[str]]:
    """Columns of figures, such as `requests_per_s` and `p99_ms`, to read: label -> numbers as text."""
    return {(FIGURES | _OPEN_FIGURES)[name]: frame[name].map(number) for name in names}


def by_arm(frame: pd.DataFrame, columns: Mapping[str, Any], *more: str) -> pd.DataFrame:
    """Columns to read, made of a frame: its workloads and arms name the rows, and `more` of its columns."""
    names = [frame["workload"], frame["arm"].map(arm_words), *(frame[name] for name in more)]
    return pd.DataFrame(columns).set_index(names).rename_axis([None] * len(names))


def headline(run: Run, arms: Collection[str] = ()) -> pd.DataFrame:
    """Every figure of every arm, the difference with its 95 % interval, and the original report's figures.

    Rows: workload and figure. Columns: the arms of this run, each over all requests of its rounds; `typical round`,
    the geometric means of the rounds' figures, which the answer shows too; `paired difference` and `95 % interval`,
    the change between these two as `compare.arms` has it (with several comparisons, one column for each holds all
    three); then the original report's figures, whose single runs give no interval. An open workload adds what was asked
    for, what was dropped, and the service time (latency without waiting). `arms`: only these, and what is compared
    among them.
    """
    labels = FIGURES | (_OPEN_FIGURES if frames.is_open(run) else {})
    here, there = _of(frames.headline(run), arms), frames.reference(run)
    shown, compared = set(here["arm"]), compare.arms(run)
    compared = compared[compared["arm"].isin(shown) & compared["against"].isin(shown)]
    alone = sum({pair.arm, pair.against} <= shown for pair in compare.comparisons(run)) == 1
    rounds = frames.rounds(run)
    rows: dict[tuple[str, str], dict[str, str]] = {}
    for workload in dict.fromkeys(here["workload"]):
        mine = here[here["workload"] == workload].set_index("arm")
        original = there[there["workload"] == workload].set_index("arm")
        for figure, label in labels.items():
            row = {arm_words(arm): number(value) for arm, value in mine[figure].items()}
            for found in each(matching(compared, workload=workload, metric=figure)):
                row |= _difference(found, _typical(run, rounds, found), alone=alone)
            if figure in original:
                row |= {f"original: {arm_words(arm)}": number(value) for arm, value in original[figure].items()}
            if figure in compare.METRICS and set(compare.ARMS) <= set(original.index):
                row["original: difference"] = percent(_relative(*(original[figure][arm] for arm in compare.ARMS)))
            rows[workload, label] = row
    table = pd.DataFrame.from_dict(rows, orient="index").fillna("")
    original_last = sorted(table.columns, key=lambda name: str(name).startswith("original"))
    return Table(table[original_last].rename_axis(columns="arms: all requests"))


def _of(frame: pd.DataFrame, arms: Collection[str]) -> pd.DataFrame:
    """The rows of these arms; of all, if none is named."""
    return frame[frame["arm"].isin(arms)] if arms else frame


def original_differences(run: Run | None = None) -> pd.DataFrame:
    """What replicas changed in the original report: workload, arm, metric, relative (a share). As `reference`."""
    there = frames.reference(run).set_index(["workload", "arm"])
    baseline, other = compare.ARMS
    rows = [
        {"workload": workload, "arm": other, "metric": metric}
        | {"relative": _relative(there[metric][workload, baseline], there[metric][workload, other])}
        for workload in dict.fromkeys(there.index.get_level_values("workload"))
        for metric in compare.METRICS
    ]
    return pd.DataFrame(rows, columns=["workload", "arm", "metric", "relative"])


def _relative(before: float, after: float) -> float:
    return after / before - 1 if before else float("nan")


def _typical(run: Run, rounds: pd.DataFrame, found: Any) -> str:
    """`61.9 → 75.4`: both arms in a typical one of the rounds that they share. Errors are counted, not averaged.

    If the arms took interleaved turns, the rates are those of the turns, like the difference beside them.
    """
    if found.metric == "errors":
        return ""
    if found.metric == "requests_per_s" and (rates := paired_rates(run, found.workload, found.arm, found.against)):
        return " → ".join(number(changes.typical(side)) for side in rates)
    if run.record.interleaved and found.n == 1:  # it would repeat the arms' columns
        return ""
    sides = changes.pairs(rounds[rounds["workload"] == found.workload], found.arm, found.against, found.metric)
    return " → ".join(number(changes.typical(side)) for side in sides)


def _difference(found: Any, typical: str, *, alone: bool) -> dict[str, str]:
    """The cells of one comparison: three columns if it is the only one, else one that says which it is."""
    size, limits = percent(found.relative), interval(found.relative_low, found.relative_high)
    if alone:
        return {"typical round": typical, "paired difference": size, "95 % interval": limits}
    which = f"{arm_words(found.arm)} against {arm_words(found.against)} (95 % interval)"
    cell = [f"typical round {typical}"] * bool(typical) + [f"{size} ({limits})"] * (limits != UNKNOWN)
    return {which: ": ".join(cell) or size}


def turns(run: Run) -> pd.DataFrame:
    """Describe the interleaved turns of each workload and arm. Their rates are lower than under continuous load."""
    rows = {
        (result.workload, arm_words(name)): {
            "nodes": ", ".join(arm.nodes),
            "connections": str(arm.connections),
            "turn, ms": number(1000 * result.turn_s),
            "measured, s": number(sum(arm.seconds)),
            "requests/s in turns": number(sum(arm.responses) / sum(arm.seconds)),
            "errors": number(arm.errors),
        }
        for result in run.record.interleaved
        for name, arm in result.arms.items()
    }
    return Table(pd.DataFrame.from_dict(rows, orient="index")) if rows else Omitted(instead("turns", "none were taken"))


def comparisons(run: Run) -> pd.DataFrame:
    """What is compared with what, and what differs between them; says so if nothing is compared."""
    found = compare.comparisons(run)
    if not found:
        return instead("comparisons", "no arms are compared")
    rows = {
        (arm_words(each.arm), arm_words(each.against)): {"what differs": each.in_words or "nothing"} for each in found
    }
    return Words(pd.DataFrame.from_dict(rows, orient="index").rename_axis(["arm", "against"]))


@compare.of_sides
def two_runs(a: Side, b: Side) -> pd.DataFrame:
    """Both sides' figures, all requests of their runs pooled; rows: workload, arm, figure.

    `difference` and `95 % interval` are the mean of B's runs against the mean of A's, as `compare.runs` has it: a dash
    with fewer than three runs a side.
    """
    compared, figures = compare.runs(a, b), compare.pooled(a, b).set_index(["side", "workload", "arm"])
    rows, names = {}, _side_names(a, b)
    for key in (tuple(row) for row in compared[["workload", "arm"]].drop_duplicates().itertuples(index=False)):
        for figure, label in FIGURES.items():
            row = {name: number(float(figures.loc[(side, *key), figure])) for side, name in names.items()}
            for found in each(matching(compared, workload=key[0], arm=key[1], metric=figure)):
                row["difference"] = percent(found.relative)
                row["95 % interval"] = interval(found.relative_low, found.relative_high)
            rows[key[0], arm_words(key[1]), label] = row
    return pd.DataFrame.from_dict(rows, orient="index").fillna("")


def parameters(a: Side, b: Side) -> pd.DataFrame:
    """The parameters in which runs differ, one row each; says so if there are none."""
    found = compare.parameters(a, b)
    if found.empty:
        return instead("parameters that differ", "none")
    return Words(found.set_index("parameter").rename_axis(None).rename(columns=_side_names(a, b)))


def _side_names(a: Side, b: Side) -> dict[str, str]:
    return {letter: name for letter, (name, _) in zip("AB", compare.called(a, b), strict=True)}


def bottleneck(run: Run) -> pd.DataFrame:
    """What each change did to throughput, with its 95 % interval, what limited it, and why; rows: workload and arm."""
    tried, in_arms = interventions(run), more_connections(run)
    columns = list(dict.fromkeys(tried["intervention"]))
    rows, limits = {}, find_bottleneck(run)
    for row in each(limits):
        found = dict.fromkeys(columns, "not tried")
        for change in each(matching(tried, workload=row.workload, arm=row.arm)):
            found[change.intervention] = _gain(change)
        if len(in_arms):
            wider = each(matching(in_arms, workload=row.workload, arm=row.arm))
            cells = [f"{number(change.before)} → {number(change.after)}: {_gain(change)}" for change in wider]
            found[_IN_ARMS] = "; ".join(cells) or "not measured"
        rows[row.workload, arm_words(row.arm)] = found | {"limit": WORDS[row.limit], "because": row.reason}
    was_tried = run.parameters.get("interventions_s") != 0 or len(in_arms) or (limits["limit"] != UNKNOWN_LIMIT).any()
    return (Words if was_tried else Omitted)(pd.DataFrame.from_dict(rows, orient="index"))


_IN_ARMS = "more connections, in the measured rounds"


def _gain(change: Any) -> str:
    return f"{percent(change.relative)} ({interval(change.low, change.high)})"


def utilisation(run: Run, arms: Collection[str] = ()) -> pd.DataFrame:
    """How busy everything was; rows: workload and arm, of these arms if some are named. CPU is in cores of the machine
    that drove the run."""
    found = _of(frames.utilisation(run), arms)
    parts = [name for name in _PARTS if name in found]
    servers = [name for name in found.columns if name.endswith("_cores") and name not in _PARTS]
    columns = {
        **{f"{name.removesuffix('_cores')}, cores": found[name].map(cores) for name in servers},
        **{f"{_PARTS[name]}, cores": found[name].map(cores) for name in parts},
        "connections in use": found["pool_busy"].map(lambda share: percent(share, signed=False)),
        "wait, share of latency": found["wait_share"].map(lambda share: percent(share, signed=False)),
    }
    return by_arm(found, columns)


_PARTS = {
    "service_cores": "HTTP service",
    "generator_cores": "load generator",
    "lab_cores": "lab",
    "kernel_cores": "kernel threads",
    "others_cores": "other programs",
    "stolen_cores": "stolen",
    "idle_cores": "idle",
}


def littles_law(run: Run, arms: Collection[str] = ()) -> pd.DataFrame:
    """Users against throughput × mean time of a request; rows: workload and arm, of these arms if some are named."""
    found = _of(frames.littles_law(run), arms)
    if found.empty:
        return Omitted(instead("users", "the workload was open: there are no users to account for"))
    columns = {
        "users": found["vus"].map(number),
        "answers/s": found["answers_per_s"].map(number),
        "mean time, s": found["mean_s"].map(number),
        "answers/s × mean time": found["in_flight"].map(number),
        "deviation": (found["deviation_percent"] / 100).map(percent),
        f"within {DEVIATION_LIMIT:g} %": found["ok"].map({True: "yes", False: "no"}),
    }
    return by_arm(found, columns)


def errors(run: Run) -> pd.DataFrame:
    """What went wrong, by SQLSTATE; says so if nothing did."""
    found = frames.errors(run)
    if found.empty:
        return Omitted(instead("errors", "none"))
    return Words(by_arm(found, {name: found[name] for name in ("sqlstate", "requests", "message")}))


def disk_space(run: Run) -> pd.DataFrame:
    """MiB on disk at the first and the last sample; one row per server."""
    found = frames.disk_space(run)
    words = {"data_directory_bytes": "data directory", "pg_wal_bytes": "of it pg_wal"}
    columns = {
        f"{words[str(metric)]}, {moment}, MiB": rows.set_index("node")[moment].map(lambda size: number(size / MIB))
        for metric, rows in found.groupby("metric")
        for moment in ("first", "last")
    }
    return pd.DataFrame(columns).rename_axis(None) if columns else instead("servers", "not measured")


_REPLICATION = ("application_name", "state", "sync_state", "sent_lsn", "write_lsn", "flush_lsn", "replay_lsn")


def replication(run: Run) -> pd.DataFrame:
    """`pg_stat_replication` on the primary before and after the load: one row per replica and moment."""
    rows = [
        {"when": when} | {name: getattr(row, name) for name in _REPLICATION if name in row.model_fields_set}
        for when, recorded in (("before", run.record.replication), ("after", run.record.replication_after))
        for row in recorded
    ]
    return Words(pd.DataFrame(rows).astype(str).set_index("when") if rows else [])


def conditions(run: Run) -> pd.DataFrame:
    """Where and with what a run was made: one row per fact."""
    return Words({"value": pd.Series(_conditions(run))})


def conditions_of(a: Side, b: Side) -> pd.DataFrame:
    """The conditions of all runs of two sides, one column per run: A, or A 1, A 2 … where a side has several."""
    columns = {
        f"{side} {place}" if len(runs) > 1 else side: pd.Series(_conditions(run))
        for side, runs in compare.called(a, b)
        for place, run in enumerate(runs, start=1)
    }
    facts = list(dict.fromkeys(name for column in columns.values() for name in column.index))
    return Words(columns, index=facts).fillna(UNKNOWN)


def _checksums(run: Run) -> str:
    """Of what a run carries checksums: its tables have had them for longer than its other files."""
    if evidence.carries_none(run):
        return "none: it was recorded before there were any"
    files, more = count(len(run.record.digests or {}), "file"), ("events.jsonl", "run.json")
    lacking = [name for name, noted in zip(more, (run.record.events, run.record.seal), strict=True) if noted is None]
    return f"of {files}; none of {', '.join(lacking)}" if lacking else f"of {files}, {' and '.join(more)}"


def _conditions(run: Run) -> dict[str, str]:
    record = run.record
    host, git, version = record.host, record.git, record.versions.get("labkit")
    servers = ", ".join(f"{node.name} ({node.role})" if node.role else node.name for node in record.nodes)
    facts: dict[str, object] = {
        "run": run.id,
        "status": run.state,
        "when": record.epoch.utc,
        "host": host and f"{count(host.cores, 'core')} ({host.cpu}), {gib(host.memory_bytes)}, {host.os}",
        "PostgreSQL": record.postgresql and record.postgresql.version,
        "labkit": f"{version}, commit {git.commit[:10]}{' + changes' * git.dirty}" if git else version,
        "servers": f"{servers}, {record.provider}",
        "checksums": _checksums(run),
        "sampling cost": record.sampler and f"{number(100 * record.sampler.cost_fraction)} % of a core",
    }
    facts |= {name: value for name, value in run.parameters.items() if name != "run_id"}
    return {name: UNKNOWN if value is None else str(value) for name, value in facts.items()}
