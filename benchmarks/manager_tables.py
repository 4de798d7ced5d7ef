"""The managers' tables of docs/, from their trials: `python -m benchmarks.manager_tables`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import pandas as pd

from labkit._internal import paths
from labkit.analysis.statistics.intervals import proportion_upper_bound
from labkit.experiments.managed_failover.findings import classify_recovery_actions

_FASTEST = {
    ("patroni", "fastest"): "Patroni",
    ("pg_auto_failover", "fastest"): "pg_auto_failover",
    ("repmgr", "fastest"): "repmgr, no fence",
    ("repmgr", "fastest-fenced"): "repmgr, fenced",
    ("labkit", "fastest"): "the floor: labkit's own steps",
}
_DEFAULT = {
    ("patroni", "default"): "Patroni, default timings",
    ("pg_auto_failover", "default"): "pg_auto_failover, default timings",
    ("repmgr", "default"): "repmgr, default timings, no fence",
    ("repmgr", "default-fenced"): "repmgr, default timings, fenced",
}
_CUT = "primary-cut-off"
_FAULTS = {
    "postgres-killed": "server killed",
    "node-killed": "server and agent killed, host alive",
    "host-silent": "host silent",
    _CUT: "primary cut off",
}
Column = Callable[[pd.DataFrame], str]


def trials() -> pd.DataFrame:
    """The published trials, each with the name of its row and its outcome."""
    every = pd.read_csv(paths.reference_data_folder() / "managed_failover_trials.csv")
    names = _FASTEST | _DEFAULT
    who = [names[arm] for arm in zip(every["manager"], every["preset"], strict=True)]
    return every.assign(who=pd.Categorical(who, list(names.values())), outcome=classify_recovery_actions(every))


def tables() -> dict[str, str]:
    """Name -> Markdown."""
    every = trials()
    main, other = every[every["fault"].isin(_FAULTS)], every[~every["fault"].isin(_FAULTS)]
    fastest, default = main[main["who"].isin(_FASTEST.values())], main[main["who"].isin(_DEFAULT.values())]
    waited, cut = fastest[fastest["mode"] != "async"], main[(main["fault"] == _CUT) & (main["mode"] == "async")]
    killed = main[main["fault"] == "postgres-killed"]
    restarting = killed[killed["who"].isin(killed.loc[killed["restarted"], "who"])]
    outage: dict[str, Column] = {"outage": lambda rows: _span(rows["rto_ms"])}
    losses: dict[str, Column] = {"trials that lost rows": _lost}
    divided: dict[str, Column] = {"writers on two primaries": lambda rows: f"{rows['divided'].sum()} of {len(rows)}"}
    safety: dict[str, Column] = {
        "ANY 1: failovers that lost rows": lambda rows: _lost(rows[rows["mode"] != "async"]),
        "so at most (95 %)": lambda rows: _bound(rows[rows["mode"] != "async"]),
        "async, killed or silent: failovers that lost rows": lambda rows: _lost(
            rows[(rows["mode"] == "async") & rows["fatal"]]
        ),
    }
    moved: dict[str, Column] = {"failovers": lambda rows: f"{rows['failed_over'].sum()} of {len(rows)}"}
    return {
        "takes writes": _table(waited, ["who"], _by_fault(_FAULTS, _writable)),
        "writers add": _table(waited, ["who"], _by_fault(list(_FAULTS)[2:], lambda rows: _span(rows["client_ms"]))),
        "defaults": _table(default[default["fatal"]], ["who"], _by_fault(list(_FAULTS)[:-1], _writable)),
        "restarts": _table(restarting, ["who", "mode", "outcome"], outage | losses),
        "losses": _table(fastest[fastest["failed_over"]], ["who"], safety),
        "cut off": _table(cut, ["who"], outage | losses | divided),
        "other faults": _table(other, ["fault", "mode"], moved | outage | losses | divided),
    }


def _table(rows: pd.DataFrame, by: list[str], columns: Mapping[str, Column]) -> str:
    lines = [f"|{' |' * len(by)} {' | '.join(columns)} |", f"|{'---|' * (len(by) + len(columns))}"]
    for key, group in rows.groupby(by, observed=True):
        lines.append(f"| {' | '.join([*map(str, key), *(column(group) for column in columns.values())])} |")
    return "\n".join(lines)


def _by_fault(faults: Iterable[str], column: Column) -> dict[str, Column]:
    def of(fault: str) -> Column:
        return lambda rows: column(rows[rows["fault"] == fault])

    return {_FAULTS[fault]: of(fault) for fault in faults}


def _writable(rows: pd.DataFrame) -> str:
    moved, stayed = rows.loc[rows["failed_over"], "writable_ms"], rows.loc[~rows["failed_over"], "writable_ms"]
    if stayed.empty:
        return _span(moved) + (
            f"; not during the fault in {never} of {len(moved)}" if (never := moved.isna().sum()) else ""
        )
    return f"restart {_span(stayed)}" + ("" if moved.empty else f", promotion {_span(moved)}")


def _span(ms: pd.Series[float]) -> str:
    return f"{' – '.join(dict.fromkeys(f'{each / 1e3:.1f}' for each in (ms.min(), ms.max())))} s"


def _lost(rows: pd.DataFrame) -> str:
    lost = rows.loc[rows["lost"] > 0, "lost"]
    many = " – ".join(dict.fromkeys(f"{each:,}" for each in (lost.min(), lost.max())))
    return f"{len(lost)} of {len(rows)}" + (f" ({many} {'row' if many == '1' else 'rows'})" if len(lost) else "")


def _bound(rows: pd.DataFrame) -> str:
    return f"{100 * proportion_upper_bound(int((rows['lost'] > 0).sum()), len(rows)):.0f} %"


if __name__ == "__main__":
    print("\n\n".join(f"{name}:\n\n{table}" for name, table in tables().items()))
