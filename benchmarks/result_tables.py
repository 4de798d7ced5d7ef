"""Print the tables of docs/results.md from the CSV files in data/reference: `python -m benchmarks.result_tables`.

With `--keep`, first copy the files that `make evidence` has recorded to data/reference. A file is named after its step:

- `STEP-blocks.csv` has a row for each block, as `labkit export RUN --format blocks` writes it. For each consistency
  anomaly it has the number of occurrences, and in `<anomaly>_chances` the number of reads that could have shown it.
- `STEP-trials.csv` has a row for each fault, as `labkit export RUN --format trials` writes it. `kept` and `lost` count
  acknowledged rows, and `rto_ms` is the outage. `writable_ms` lasts from the fault until a primary accepts writes, and
  `divided` is true if two nodes acknowledged writes at the same time. For a route, `bad_s` is the time with failed or
  hanging reads, and `misled` is the share of reads served by a node that should have been avoided.
- `STEP-comparisons.csv` has the differences between arms, which include those from interleaved turns.
"""

from __future__ import annotations

import math
import shutil

import click
import pandas as pd

from benchmarks import evidence
from generate.markdown import format_table
from labkit._internal import paths
from labkit._internal.names import (
    GET_USER,
    PRIMARY_ONLY,
    PRIMARY_ONLY_MORE_CONNECTIONS,
    REPLICAS,
    REPLICAS_MORE_CONNECTIONS,
    SEARCH_USERS,
    multiprocess_arm_name,
    service_bypass_arm_name,
)
from labkit._internal.number_formatting import (
    format_change_interval,
    format_number,
    format_percent,
    format_relative_change,
)
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.statistics import intervals
from labkit.experiments.read_consistency import wait_for_lsn_results

FILES = (
    *(f"{step}-blocks.csv" for step in ("read-scaling", "service", "routing", *evidence.OWN_WRITES)),
    *(f"{step}-blocks.csv" for step in ("read-policies", "wait-for-lsn-no-pause")),
    *(f"{step}-trials.csv" for step in ("kills", "kills-with-lag", "managers", "routing")),
    "report-comparisons.csv",
)
_WORKLOADS = (GET_USER, SEARCH_USERS)
_MANAGERS = {
    ("patroni", "fastest"): "Patroni",
    ("pg_auto_failover", "fastest"): "pg_auto_failover",
    ("repmgr", "fastest"): "repmgr",
    ("repmgr", "fastest-fenced"): "repmgr with fencing",
    ("labkit", "fastest"): "labkit's built-in manager",
}


def read_reference_csv(name: str, **where: str) -> pd.DataFrame:
    """Read the rows of data/reference/NAME.csv that have the given values."""
    return filter_rows(pd.read_csv(paths.reference_data_folder() / f"{name}.csv"), **where)


def _format_ratio_as_change(ratio: float, low: float, high: float) -> str:
    return f"{format_relative_change(ratio - 1)} ({format_change_interval(low - 1, high - 1)})"


def _compute_pooled_rate(blocks: pd.DataFrame, arm: str) -> float:
    """Return an arm's requests per second over all its rounds, as a run's summary does."""
    own = filter_rows(blocks, arm=arm)
    return float((own["requests_per_s"] * own["measured_s"]).sum() / own["measured_s"].sum())


def _format_change(blocks: pd.DataFrame, arm: str, baseline: str) -> str:
    by_round = blocks.pivot_table(index="round", columns="arm", values="requests_per_s")
    pooled = [_compute_pooled_rate(blocks, name) for name in (baseline, arm)]
    return _format_ratio_as_change(*map(float, intervals.pooled_ratio(by_round[baseline], by_round[arm], pooled)))


def _format_throughput(blocks: pd.DataFrame, arm: str) -> str:
    return f"{float(f'{_compute_pooled_rate(blocks, arm):.3g}'):,.0f}"


def _format_share(blocks: pd.DataFrame, count: str, total: str = "") -> str:
    occurrences, chances = blocks[count].tolist(), blocks[total or f"{count}_chances"].tolist()
    if not any(occurrences):
        return f"0 of {sum(chances):,}"
    share = sum(occurrences) / sum(chances)
    low, high = intervals.clustered_proportion_interval(occurrences, chances)
    if low < share / 100:  # it would be printed with many leading zeros
        low = 0
    limits = " … ".join((format_number(100 * low, 2, math.floor), format_number(100 * high, 2, math.ceil)))
    return f"{format_number(100 * share, 2)} % ({limits})"


def _format_min_max(values: pd.Series[float]) -> str:
    return "–".join(dict.fromkeys(f"{value:,.0f}" for value in (values.min(), values.max())))


def shared_cores_table() -> str:
    loads = [read_reference_csv("read-scaling-blocks", workload=workload) for workload in _WORKLOADS]
    rows = (
        ("primary alone, requests/s", *(_format_throughput(blocks, PRIMARY_ONLY) for blocks in loads)),
        ("throughput with two replicas", *(_format_change(blocks, REPLICAS, PRIMARY_ONLY) for blocks in loads)),
        (
            "throughput of the primary with 64 connections",
            *(_format_change(blocks, PRIMARY_ONLY_MORE_CONNECTIONS, PRIMARY_ONLY) for blocks in loads),
        ),
        (
            "throughput of two replicas with 32 connections each",
            *(_format_change(blocks, REPLICAS_MORE_CONNECTIONS, PRIMARY_ONLY) for blocks in loads),
        ),
    )
    return format_table(("", *_WORKLOADS), rows)


def cpu_quota_table() -> str:
    changes = read_reference_csv("report-comparisons", metric="requests_per_s")
    rows = (
        (name, _format_ratio_as_change(1 + change, 1 + low, 1 + high))
        for name, change, low, high in changes[["workload", "relative", "relative_low", "relative_high"]].to_numpy()
    )
    return format_table(("workload", "throughput with two replicas"), rows)


def service_table() -> str:
    loads = [read_reference_csv("service-blocks", workload=workload) for workload in _WORKLOADS]
    two_processes = multiprocess_arm_name(PRIMARY_ONLY)
    pairs = {
        "without the service": (service_bypass_arm_name(PRIMARY_ONLY), PRIMARY_ONLY),
        "with a second service process": (two_processes, PRIMARY_ONLY),
        "with two replicas": (REPLICAS, PRIMARY_ONLY),
        "with two replicas, when both arms have two processes": (multiprocess_arm_name(REPLICAS), two_processes),
        "with two replicas, when neither arm uses the service": (
            service_bypass_arm_name(REPLICAS),
            service_bypass_arm_name(PRIMARY_ONLY),
        ),
    }
    rows = (
        ("one process and the primary, requests/s", *(_format_throughput(blocks, PRIMARY_ONLY) for blocks in loads)),
        *((name, *(_format_change(blocks, *pair) for blocks in loads)) for name, pair in pairs.items()),
    )
    return format_table(("", *_WORKLOADS), rows)


def data_loss_table() -> str:
    rows = []
    for step, state in (("kills", "keep up"), ("kills-with-lag", "0.2 s behind")):
        for mode, trials in read_reference_csv(f"{step}-trials").groupby("mode"):
            lost = trials.loc[trials["lost"] > 0, "lost"]
            low, high = intervals.proportion_interval(len(lost), len(trials))
            share = f"{100 * low:.1f} … {100 * high:.1f} %"
            rows.append(
                (str(mode), state, f"{len(lost)} of {len(trials)}", share, _format_min_max(lost) if len(lost) else "–")
            )
    header = ("replication", "replicas", "kills that lost rows", "two-sided 95 % CI", "rows lost in such a kill")
    return format_table(header, rows)


def own_writes_table() -> str:
    rows = []
    for step in evidence.OWN_WRITES:
        blocks = read_reference_csv(f"{step}-blocks", policy="round-robin")
        level, mode = blocks.iloc[0][["levels", "mode"]]
        rows.append((mode, f"`{level}`", _format_share(blocks, "first_missed", "first_reads")))
    return format_table(("replication", "`synchronous_commit`", "first reads that missed the write"), rows)


def read_policies_table() -> str:
    rows = []
    for policy, blocks in read_reference_csv("read-policies-blocks").groupby("policy", sort=False):
        steady, blocked = (filter_rows(blocks, scenario=name) for name in ("steady", "replay-held"))
        missed = (_format_share(scenario, "stale_own_write") for scenario in (steady, blocked))
        rows.append((f"`{policy}`", format_percent(steady["on_primary"].mean()), *missed))
    header = ("policy", "reads sent to the primary", "missed own write", "missed own write, replay blocked")
    return format_table(header, rows)


def wait_for_lsn_table() -> str:
    def format_latency(delay_s: float, policy: str) -> str:
        blocks = wait_for_lsn_results.load_recorded_blocks(wait_for_lsn_results.FEW_SESSIONS, delay_s)
        middle, low, high = wait_for_lsn_results.estimate_metric_with_ci(blocks, policy, "write_read_p50_ms")
        return f"{middle:.2f} ({low:.2f} … {high:.2f})"

    rows = (
        (f"`{policy}`", format_latency(0, policy), format_latency(0.01, policy))
        for policy in wait_for_lsn_results.POLICY_LABELS
    )
    return format_table(("policy", "replica keeps up, ms", "replica 10 ms behind, ms"), rows)


def ha_managers_table() -> str:
    rows = []
    for (manager, preset), name in _MANAGERS.items():
        trials = read_reference_csv("managers-trials", manager=manager, preset=preset)
        outages = (
            f"{_format_min_max(filter_rows(trials, mode='ANY 1', fault=fault)['writable_ms'] / 1e3)} s"
            for fault in ("node-killed", "primary-cut-off")
        )
        lost = filter_rows(trials, mode="async", fault="primary-cut-off")["lost"]
        rows.append((name, *outages, _format_min_max(lost)))
    header = ("manager", "node killed, `ANY 1`", "primary partitioned, `ANY 1`", "rows lost: partitioned, async")
    return format_table(header, rows)


def routing_table() -> str:
    blocks, trials = read_reference_csv("routing-blocks", phase="alike"), read_reference_csv("routing-trials")
    rows = []
    for route in blocks["arm"].unique():
        means = filter_rows(trials, route=route).groupby("trouble")[["bad_s", "misled"]].mean()
        change = "baseline" if route == "round-robin" else _format_change(blocks, route, "round-robin")
        disrupted = (f"{means['bad_s'][fault]:.2f} s" for fault in ("killed", "paused"))
        rows.append((f"`{route}`", change, *disrupted, f"{100 * means['misled']['behind']:.0f} %"))
    return format_table(("route", "throughput", "replica killed", "replica hangs", "stale reads"), rows)


TABLES = (
    shared_cores_table,
    cpu_quota_table,
    service_table,
    data_loss_table,
    own_writes_table,
    read_policies_table,
    wait_for_lsn_table,
    ha_managers_table,
    routing_table,
)


def copy_evidence_to_reference() -> None:
    """Copy the files that are in data/evidence to data/reference. Raises ClickException if there are none."""
    source, target = paths.data_folder() / "evidence", paths.reference_data_folder()
    recorded = [name for name in FILES if (source / name).exists()]
    lsn_wait_files = [source / f"{step}-blocks.csv" for step in evidence.WAIT_FOR_LSN]
    has_all_lsn_wait_files = all(file.exists() for file in lsn_wait_files)
    if not recorded and not has_all_lsn_wait_files:
        raise click.ClickException("there is nothing to keep; run `make evidence` first")
    for name in recorded:
        shutil.copyfile(source / name, target / name)
    if has_all_lsn_wait_files:  # lesson 07 reads these runs from one file
        pd.concat(map(pd.read_csv, lsn_wait_files)).to_csv(
            target / wait_for_lsn_results.RECORDED_BLOCKS_FILE, index=False
        )


@click.command()
@click.option("--keep", is_flag=True, help="First copy the files in data/evidence to data/reference.")
def main(keep: bool) -> None:
    """Print the tables as Markdown."""
    if keep:
        copy_evidence_to_reference()
    click.echo("\n\n".join(table() for table in TABLES))


if __name__ == "__main__":
    main()
