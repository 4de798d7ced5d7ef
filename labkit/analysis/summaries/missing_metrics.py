"""The warnings about missing figures: a reading failed, or a running node has too few samples."""

from collections.abc import Sequence

from labkit._internal.number_formatting import join_with_and
from labkit.analysis.frames.resource_samples import find_usage_gaps
from labkit.analysis.frames.row_helpers import group_by
from labkit.errors import RunUnreadable
from labkit.results.checkers.host_cpu import GENERATOR, HOST, KERNEL, LAB, SERVICE
from labkit.results.schema.answer import Caveat
from labkit.results.schema.events import ReadingFailed
from labkit.results.store import Run

_TAG = "missing metrics"
_SUBJECTS = {
    HOST: "the machine",
    GENERATOR: "the load generator",
    LAB: "labkit",
    KERNEL: "the kernel's threads",
    SERVICE: "the HTTP service",
}


def warn_about_missing_metrics(run: Run) -> list[Caveat]:
    """Warn once about each cause of failed readings, and once about gaps in the samples."""
    try:
        return [*_warn_about_failed_readings(run), *_warn_about_usage_gaps(run)]
    except RunUnreadable:  # The run's validity problems name the damaged file.
        return []


def _warn_about_failed_readings(run: Run) -> list[Caveat]:
    # A run with several samplers may have recorded a figure more than once.
    by_figure = group_by(run._events_of(ReadingFailed), lambda failure: (failure.figure, failure.node))
    first_failures = [by_figure[key][0] for key in sorted(by_figure)]
    return [
        Caveat(phrase=f"Readings are missing for {_name_figures(failures)} ({reason})", tag=_TAG)
        for reason, failures in group_by(first_failures, lambda failure: failure.reason).items()
    ]


def _name_figures(failures: Sequence[ReadingFailed]) -> str:
    """Return a phrase such as "the load average and memory use of the machine, and for the load of pg1 and pg2"."""
    figures_by_subjects: dict[str, list[str]] = {}
    for figure, of_figure in group_by(failures, lambda failure: failure.figure).items():
        subjects = join_with_and([_SUBJECTS.get(failure.node, failure.node) for failure in of_figure])
        figures_by_subjects.setdefault(subjects, []).append(figure)
    phrases = (f"the {join_with_and(figures)} of {subjects}" for subjects, figures in figures_by_subjects.items())
    return ", and for ".join(phrases)


def _warn_about_usage_gaps(run: Run) -> list[Caveat]:
    """Warn if an arm lacks the CPU use of a running node or container, and give the cause of the longest gap."""
    gaps = [gap for gap in find_usage_gaps(run) if gap.is_unexpected]
    if not gaps:
        return []
    nodes, longest = ", ".join(gap.node for gap in gaps), max(gaps, key=lambda gap: gap.length_s)
    return [Caveat(phrase=f"CPU and I/O figures of {nodes} are missing: {longest.reason}", tag=_TAG)]
