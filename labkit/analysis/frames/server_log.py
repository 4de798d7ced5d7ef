"""The servers' log entries of a run, on the time axis of `per_second`."""

import warnings

import pandas as pd

from labkit._internal.full_text_frame import LogFrame
from labkit.analysis.frames import run_time_axis
from labkit.analysis.frames.row_helpers import group_by
from labkit.results import json_files, layout
from labkit.results.store import Run


def tabulate_server_log(run: Run) -> pd.DataFrame:
    """Return the frame of `Run.log`. Warn if a node's log is missing or truncated."""
    file = run.path / layout.SERVER_LOG
    if not file.exists():
        reason = "it is stored when the load ends" if run.state == "running" else "the run did not record one"
        warnings.warn(f"{run.id} has no server log: {reason}", stacklevel=4)
    records = json_files.read_json_lines(file)
    for problem, group in group_by([r for r in records if "problem" in r], lambda r: r["problem"]).items():
        warnings.warn(f"{run.id}: {', '.join(dict.fromkeys(r['node'] for r in group))}: {problem}", stacklevel=4)
    entries = sorted((record for record in records if "t_ns" in record), key=lambda record: record["t_ns"])
    times = run_time_axis.locate_times(run, [entry["t_ns"] for entry in entries])
    texts = pd.DataFrame(entries, columns=["node", "level", "message"]).astype(str)
    return LogFrame(times[run_time_axis.list_time_columns(run)].join(texts))
