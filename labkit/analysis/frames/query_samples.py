"""The samples of the user's own queries, as tables and as lines over time."""

from collections import Counter
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from labkit._internal.error_text import escape_control_characters
from labkit.analysis.frames import run_time_axis
from labkit.analysis.frames.per_run_cache import cache_per_run
from labkit.analysis.frames.row_helpers import filter_rows
from labkit.errors import BadInput
from labkit.results import json_files, layout
from labkit.results.store import Run

MAX_LINES = 8
_MAX_LINE_NAME_CHARS = 60


class QuerySamples(NamedTuple):
    """The samples that a query gave under measured load.

    `times` has a row per sample, with workload, arm, second and error. `rows` has the query's columns, and is indexed
    by the sample's row in `times`.
    """

    query: str
    labels: list[str]
    values: list[str]
    times: pd.DataFrame
    rows: pd.DataFrame

    def describe_failures(self, **selection: Any) -> str:
        """Describe how many samples failed, and why the first one did; empty if none failed."""
        errors = filter_rows(self.times, **selection)["error"]
        failed = errors.dropna()
        reason = escape_control_characters(failed.iloc[0][:200]) if len(failed) else ""
        return f"{len(failed)} of {len(errors)} samples failed: {reason}" if reason else ""


@cache_per_run
def read_query_samples(run: Run) -> dict[str, QuerySamples]:
    """Return the samples of each query of `sample=`, by name."""
    records, queries = json_files.read_json_lines(run.path / layout.QUERY_SAMPLES), {}
    for header in (record for record in records if "columns" in record):
        samples = [record for record in records if record["name"] == header["name"] and "t_ns" in record]
        times = run_time_axis.locate_times(run, [sample["t_ns"] for sample in samples])
        times = times.assign(error=pd.Series([sample.get("error") for sample in samples], dtype=object))[
            times["measured"]
        ]
        index = np.array([number for number in times.index for _ in samples[number].get("rows", ())], int)
        cells = [row for number in times.index for row in samples[number].get("rows", ())]
        labels, values = ([c for c, kind in header["columns"].items() if kind == k] for k in ("label", "value"))
        rows = pd.DataFrame(cells, index, list(header["columns"]))
        for column in values:
            rows[column] = pd.to_numeric(rows[column])
        queries[header["name"]] = QuerySamples(header["query"], labels, values, times, rows)
    return queries


def tabulate_samples(run: Run, name: str) -> pd.DataFrame:
    """Return the frame of `Run.samples`. Raises BadInput if the run sampled no query of that name."""
    queries = read_query_samples(run)
    if not isinstance(name, str) or name not in queries:
        hint = f"it has {', '.join(map(repr, queries))}" if queries else "pass `sample=` to the load to record one"
        raise BadInput(f"name: {run.id} has no sampled query {name!r:.70}; {hint}")
    rows = queries[name].rows
    times = queries[name].times.loc[rows.index, run_time_axis.list_time_columns(run)]
    return pd.concat([times.reset_index(drop=True), rows.reset_index(drop=True)], axis=1)


def build_lines(samples: QuerySamples, **selection: Any) -> tuple[pd.DataFrame, str]:
    """Return a column per line, indexed by second and with NaN in the gaps, and a note on any missing data.

    Only the `MAX_LINES` lines with the largest absolute values are kept. `selection` gives the workload and the arm.
    """
    times = filter_rows(samples.times, **selection)
    rows = samples.rows[samples.rows.index.isin(times.index)]
    keys = rows[samples.labels].reset_index(drop=True).fillna("NULL")
    label_codes = keys.groupby(samples.labels, sort=False).ngroup().to_numpy() if samples.labels else 0
    codes = pd.DataFrame({"sample": rows.index, "label": label_codes})
    codes["repeat"] = codes.groupby(["sample", "label"]).cumcount()  # Rows with equal labels get a line each.
    series = codes.groupby(["label", "repeat"], sort=False).ngroup().to_numpy()
    peaks: Any = rows[samples.values].astype(float).abs().groupby(series).max().stack().dropna()
    lines, name_counts = {}, Counter[str]()
    for number, column in peaks.nlargest(MAX_LINES).sort_index().index:
        positions = np.flatnonzero(series == number)
        parts = [*keys.iloc[positions[0]], *([column] if len(samples.values) > 1 or not samples.labels else [])]
        name = escape_control_characters(" ".join(", ".join(parts).split()))[:_MAX_LINE_NAME_CHARS] or "''"
        name_counts[name] += 1
        lines[name if name_counts[name] == 1 else f"{name} ({name_counts[name]})"] = rows[column].iloc[positions]
    notes = [samples.describe_failures(**selection)]
    if len(peaks) > MAX_LINES:
        notes.append(f"showing the {MAX_LINES} largest of {len(peaks):,} series")
    frame = pd.DataFrame(lines, index=times.index, dtype=float).set_axis(pd.Index(times["second"]))
    note = "; ".join(filter(None, notes))
    return frame, note or ("" if lines else "the query returned no values during the load")
