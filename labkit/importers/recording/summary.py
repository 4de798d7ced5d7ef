"""The summary of a recording: the throughput and latency in its request log, and its operations."""

from labkit._internal.number_formatting import finite_or_none, format_duration, format_number
from labkit.analysis import frames
from labkit.analysis.frames.measured_blocks import has_only_samples
from labkit.analysis.frames.row_helpers import iter_rows
from labkit.analysis.summaries import caveats, paired_changes
from labkit.analysis.summaries.caveats import LOG_WARNING_TAG
from labkit.results.schema import ImportedBlock
from labkit.results.schema.answer import Answer, Caveat, KeyFigure
from labkit.results.schema.events import UserOperation
from labkit.results.store import Run

_MAX_OPERATIONS = 3


def summarize_run(run: Run) -> Answer:
    (block,) = run._blocks_of(ImportedBlock)
    duration = format_duration(1e3 * block.measured_s)
    answer = Answer(
        question="How did the cluster perform during this recording?",
        says=f"The cluster was sampled for {duration}; no requests were recorded.",
        adds=_describe_operations(run, block),
        short=f"{duration} of samples",
        setup=", ".join(filter(None, (run.parameter("log", str), duration))),
        notes=tuple(block.remarks),
    )
    if has_only_samples(run):
        return answer
    (load,) = iter_rows(frames.headline(run))
    rate, p99 = f"{format_number(load.requests_per_s)} requests/s", format_duration(load.p99_ms)
    says = f"{rate}, with a median latency of {format_duration(load.p50_ms)} and a p99 of {p99}."
    failed = f" {load.errors:,} of {load.requests:,} requests failed." if load.errors > 0 else ""
    warnings = [Caveat(phrase=phrase, tag=LOG_WARNING_TAG) for phrase in block.doubts]
    return answer.with_changes(
        says="No request succeeded." if load.errors == load.requests else says,
        adds=f"{answer.adds}{failed}".strip(),
        short=f"{rate}, p99 {p99}",
        rows=tuple(
            KeyFigure(label=load.workload, measure=measure, value=finite_or_none(getattr(load, metric)))
            for metric, (measure, _) in paired_changes.METRIC_LABELS_AND_DIRECTIONS.items()
        ),
        doubts=(*warnings, *caveats.warn_about_failed_requests(run)),
    )


def build_summary_chart(run: Run) -> None:
    """Return None: a recording compares nothing, and is plotted over time instead."""


def _describe_operations(run: Run, block: ImportedBlock) -> str:
    """List the first operations on the cluster. Include those outside the logged load, as pgbench ends at a kill."""
    operations = []
    for event in run._events_of(UserOperation):
        when = f"at {(event.at_ns - block.from_ns) / 1e9:.1f} s"
        if not block.from_ns <= event.at_ns <= block.to_ns:
            when = "before the first request" if event.at_ns < block.from_ns else "after the last request"
        operations.append(f"{event.what} {when}")
    if len(operations) > _MAX_OPERATIONS:
        operations[_MAX_OPERATIONS:] = [f"{len(operations) - _MAX_OPERATIONS} more"]
    return f"Operations: {'; '.join(operations)}." if operations else ""
