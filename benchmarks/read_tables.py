"""The tables on reads in docs/results.md, from the rounds in data/reference: `python -m benchmarks.read_tables`.

With `--keep` the rounds that `make evidence` has recorded take the place of those in data/reference first.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import click
import pandas as pd

from labkit._internal import paths
from labkit._internal.names import (
    GET_USER,
    PRIMARY_ONLY,
    REPLICAS,
    SEARCH_USERS,
    direct_arm_name,
    multiprocess_arm_name,
)
from labkit.analysis.formatting import (
    format_integer,
    format_interval,
    format_measurement,
    format_percent_interval,
    format_percent_one_decimal,
    format_small_percent,
)
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.analysis.statistics import intervals
from labkit.experiments.read_consistency import wait_for_lsn_results

_OWN_WRITES = [f"own-writes-{name}" for name in ("on", "remote-write", "async", "off", "on-later", "off-later")]
KEPT = {
    "read_consistency_blocks.csv": [*_OWN_WRITES, "opposite-orders", "what-users-see"],
    "search_blocks.csv": ["searches", "searches-hits"],
    "service_processes_blocks.csv": ["service-processes", "service-hits"],
    wait_for_lsn_results.RECORDED_BLOCKS_FILE: [
        f"wait-for-lsn-{name}" for name in ("quiet-few", "behind-few", "quiet", "behind", "far-behind")
    ],
    "wait_for_lsn_checks.csv": ["wait-for-lsn-no-pause", "wait-for-lsn-others"],
}
"""File of data/reference -> the steps of benchmarks/evidence.py whose rounds it holds."""
_MISSES, _HITS = f"{SEARCH_USERS}, no hits", f"{SEARCH_USERS}, all hits"


def rounds(step: str, **where: str) -> pd.DataFrame:
    """The blocks of a step that have these values."""
    (name,) = (name for name, steps in KEPT.items() if step in steps)
    return filter_rows(pd.read_csv(paths.reference_data_folder() / name), step=step, **where)


def ratio(blocks: pd.DataFrame, arm: str, against: str) -> list[float]:
    """How many times as many requests an arm answered as another in the same rounds, and the limits of that."""
    per_s = blocks.pivot_table(index="round", columns="arm", values="requests_per_s")
    return [float(each) for each in intervals.paired_ratio(per_s[against], per_s[arm])]


def _times(blocks: pd.DataFrame, arm: str) -> str:
    middle, low, high = ratio(blocks, arm, PRIMARY_ONLY)
    return f"{format_measurement(middle)} × ({format_interval(low, high)})"


def _change(blocks: pd.DataFrame, arm: str = REPLICAS, against: str = PRIMARY_ONLY) -> str:
    middle, low, high = (each - 1 for each in ratio(blocks, arm, against))
    return f"{format_percent_one_decimal(middle)} ({format_percent_interval(low, high)})"


def _alone(blocks: pd.DataFrame) -> str:
    return format_integer(filter_rows(blocks, arm=PRIMARY_ONLY)["requests_per_s"].mean())


def _share(blocks: pd.DataFrame, what: str, of: str = "") -> str:
    found, chances = blocks[what].tolist(), blocks[of or f"{what}_chances"].tolist()
    if not any(found):
        return f"0 of {sum(chances):,}"
    value, (low, high) = sum(found) / sum(chances), intervals.clustered_proportion_interval(found, chances)
    low = 0.0 if low < value / 100 else low  # next to nothing
    return (
        format_small_percent(value)
        if pd.isna(low)
        else f"{format_small_percent(value)} "
        f"({format_small_percent(low).removesuffix(' %')} … {format_small_percent(high)})"
    )


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *others = (f"| {' | '.join(row)} |" for row in (head, *rows))
    return "\n".join([first, "|---" * len(head) + "|", *others])


def searches() -> str:
    loads = {_MISSES: rounds("searches"), _HITS: rounds("searches-hits")}
    rows = ((name, _alone(blocks), _change(blocks)) for name, blocks in loads.items())
    return _table(("load", "primary alone, requests/s", "what two replicas change"), rows)


def processes() -> str:
    loads = {
        GET_USER: rounds("service-processes", workload=GET_USER),
        _MISSES: rounds("service-processes", workload=SEARCH_USERS),
        _HITS: rounds("service-hits"),
    }
    every, wider = loads.values(), multiprocess_arm_name(PRIMARY_ONLY)
    rows = (
        ("one process, primary alone, requests/s", *map(_alone, every)),
        ("two processes", *(_times(blocks, wider) for blocks in every)),
        ("no service", *(_times(blocks, direct_arm_name(PRIMARY_ONLY)) for blocks in every)),
        ("what replicas change behind one process", *map(_change, every)),
        (
            "what replicas change behind two",
            *(_change(blocks, multiprocess_arm_name(REPLICAS), wider) for blocks in every),
        ),
    )
    return _table(("", *loads), rows)


def own_writes() -> str:
    rows = []
    for step in _OWN_WRITES:
        blocks = rounds(step, policy="round-robin")
        level, mode, think_s = blocks.iloc[0][["levels", "mode", "think_s"]]
        shares = _share(blocks, "first_missed", "first_reads"), _share(blocks, "stale_own_write")
        rows.append((f"`{level}`", mode, f"{1e3 * think_s:g} ms" if think_s else "none", *shares))
    head = ("`synchronous_commit`", "replication", "pause", "first read missed the write", "all reads of own writes")
    return _table(head, rows)


def policies() -> str:
    rows = []
    for policy, blocks in rounds("what-users-see").groupby("policy", sort=False):
        steady, held = (filter_rows(blocks, scenario=name) for name in ("steady", "replay-held"))
        shares = _share(steady, "stale_own_write"), _share(held, "stale_own_write"), _share(steady, "long_fork")
        rows.append((f"`{policy}`", format_small_percent(steady["on_primary"].mean()), *shares))
    missed = ("own write missed", "the same, with a query that holds up replay")
    return _table(("read policy", "reads on the primary", *missed, "opposite orders"), rows)


def orders() -> str:
    sides = (rounds("opposite-orders", policy=policy) for policy in ("round-robin", "remote-apply"))
    rows = ((f"`{b['levels'].iloc[0]}`", _share(b, "stale_own_write"), _share(b, "long_fork")) for b in sides)
    return _table(("`synchronous_commit`", "own write missed", "opposite orders"), rows)


_STATES = {0: "keeps up", 0.01: "10 ms behind", 0.2: "200 ms behind"}


def _limits(middle: float, low: float, high: float) -> str:
    shown = format_integer if middle >= 100 else format_measurement
    return shown(middle) if pd.isna(low) else f"{shown(middle)} ({shown(low)} … {shown(high)})"


def _waits(sessions: int, measures: dict[str, str], *, on_primary: bool = False) -> str:
    rows = []
    for delay_s, state in _STATES.items():
        blocks = wait_for_lsn_results.load_recorded_blocks(sessions, delay_s)
        for i, (policy, its) in enumerate(blocks.groupby("policy", sort=False)):
            figures = [
                _limits(*wait_for_lsn_results.estimate_with_interval(blocks, str(policy), measure))
                for measure in measures.values()
            ]
            figures += [format_small_percent(its["on_primary"].mean())] * on_primary
            rows.append(("" if i else state, f"`{policy}`", *figures, _share(its, "first_missed", "first_reads")))
    head = ("replica", "policy", *measures, *["reads on the primary"] * on_primary, "first read missed the write")
    return _table(head, rows)


def waits_of_few() -> str:
    measures = {"commit p50, ms": "commit_p50_ms", "write and read back p50, ms": "write_read_p50_ms"}
    return _waits(wait_for_lsn_results.FEW_SESSIONS, measures | {"its p99, ms": "write_read_p99_ms"})


def waits_of_many() -> str:
    measures = {"reads/s": "reads_per_s", "read p50, ms": "read_p50_ms", "read p99, ms": "read_p99_ms"}
    return _waits(wait_for_lsn_results.MANY_SESSIONS, measures | {"commit p50, ms": "commit_p50_ms"}, on_primary=True)


def waits_in_pairs() -> str:
    pairs = {
        "where it reads": ("sticky-replica", PRIMARY_ONLY),
        "the read waits": ("wait-for-lsn", "sticky-replica"),
        "the commit waits": ("remote-apply", "sticky-replica"),
        "how the read waits": ("wait-for-lsn", "token-wait"),
        "which of them waits": ("wait-for-lsn", "remote-apply"),
    }
    columns = [
        (f"{name}, {_STATES[delay_s]}", wait_for_lsn_results.load_recorded_blocks(sessions, delay_s), measure)
        for name, sessions, measure in (
            ("write and read back", wait_for_lsn_results.FEW_SESSIONS, "write_read_p50_ms"),
            ("reads/s", wait_for_lsn_results.MANY_SESSIONS, "reads_per_s"),
        )
        for delay_s in (0, 0.01)
    ]
    rows = (
        (
            what,
            "`{}` ÷ `{}`".format(*pair),
            *(_limits(*wait_for_lsn_results.ratio_with_interval(blocks, *pair, of)) for _, blocks, of in columns),
        )
        for what, pair in pairs.items()
    )
    return _table(("what differs", "", *(name for name, *_ in columns)), rows)


def waits_rule_out() -> str:
    counted = ("stale_own_write", "unseen_write")
    rows = (
        (f"`{policy}`", *(f"{its[name].sum():,} of {its[f'{name}_chances'].sum():,}" for name in counted))
        for policy, its in rounds("wait-for-lsn-others").groupby("policy", sort=False)
    )
    return _table(("policy", "missed its own write", "missed a confirmed write"), rows)


_WAITS = (waits_of_few, waits_of_many, waits_in_pairs, waits_rule_out)
TABLES = (searches, processes, own_writes, policies, orders, *_WAITS)


def _keep() -> None:
    """Replace each file whose steps are all recorded. Raises ClickException if there is none."""
    files = {step: paths.data_folder() / "evidence" / f"{step}-blocks.csv" for steps in KEPT.values() for step in steps}
    recorded = {name: steps for name, steps in KEPT.items() if all(files[step].exists() for step in steps)}
    if not recorded:
        missing = " ".join(step for step, file in files.items() if not file.exists())
        raise click.ClickException(f"record them first: python -m benchmarks.evidence {missing}")
    for name, steps in recorded.items():
        click.echo(f"{name} is replaced", err=True)
        every = pd.concat(pd.read_csv(files[step]).assign(step=step) for step in steps)
        every.to_csv(paths.reference_data_folder() / name, index=False)


@click.command()
@click.option("--keep", is_flag=True, help="First copy the rounds in data/evidence to data/reference.")
def main(keep: bool) -> None:
    """Print the tables as Markdown."""
    if keep:
        _keep()
    click.echo("\n\n".join(table() for table in TABLES))


if __name__ == "__main__":
    main()
