"""The metrics that a lab's run has measured, and what embedded servers lack outside Linux."""

from collections.abc import Sequence

from labkit._internal.number_formatting import join_with_and
from labkit.analysis.frames import metric_series
from labkit.analysis.metric_definitions import PLOT_METRICS
from labkit.clusters.providers.provider_metadata import EMBEDDED
from labkit.clusters.system import procfs
from labkit.results.store import Run

_KERNEL_DISK_SOURCES = ("wchar", "cgroup")  # pg_stat_io also counts reads from the page cache
_DISK_METRICS = ("disk", "data_read", "data_written")
_LOAD_AVERAGE, _DISK, _QUOTA = "the load average", "the kernel's disk I/O", "the comparison with a CPU quota"


def has_disk_counters(run: Run) -> bool:
    """Return whether the kernel counted the servers' disk reads and writes."""
    return run.record.disk_write_source in _KERNEL_DISK_SOURCES


def select_measured(run: Run, metrics: Sequence[str]) -> list[str]:
    """Return the `metrics` of a plot that the run has values for, and errors only if there were any."""
    return [name for name in metrics if _has_values(run, name)]


def _has_values(run: Run, name: str) -> bool:
    if name == "errors":
        return bool(run.table()["errors"].any())
    if name in _DISK_METRICS and not has_disk_counters(run):
        return False
    metric = PLOT_METRICS.get(name)
    if metric is None or metric.frame != "resources":  # The plot finds a sampled query, and refuses an unknown name.
        return True
    points = metric_series.select_series(metric_series.read_rows(run, metric), metric)
    if metric.nodes == "servers":  # The load generator has a line too, even if no server has.
        points = points[points["line"].isin([node.name for node in run.record.nodes])]
    return bool(points["value"].notna().any())


def can_limit_cpu(provider: str) -> bool:
    """Return False for embedded servers on a system that cannot throttle them, such as macOS."""
    return provider != EMBEDDED.name or procfs.can_list_children()


def describe_skipped(run: Run, *, lacks_quota: bool) -> str:
    """Say which of the homework's measurements a run lacks, and how to get them; empty if it has all."""
    is_missing = {_LOAD_AVERAGE: not _has_values(run, "node_load"), _DISK: not _has_values(run, "disk")}
    if not (missing := [name for name, lacks in (is_missing | {_QUOTA: lacks_quota}).items() if lacks]):
        return ""
    lacks_kernel_counters = run.record.provider == EMBEDDED.name and run.record.disk_write_source == "pg_stat_io"
    if lacks_quota or lacks_kernel_counters:
        return _describe_missing(missing, '`provider = "docker"`')
    return f"The run has no figures for {join_with_and(missing)}."


def predict_skipped(option: str) -> str:
    """Say what lab 1 will lack with embedded servers on this system, and that Docker's `option` adds it."""
    is_available = {
        _LOAD_AVERAGE: procfs.HAS_PROCFS,
        _DISK: procfs.has_io_counters(),
        _QUOTA: can_limit_cpu(EMBEDDED.name),
    }
    missing = [name for name, available in is_available.items() if not available]
    return _describe_missing(missing, option) if missing else ""


def _describe_missing(missing: Sequence[str], option: str) -> str:
    verb, pronoun = ("is", "it") if len(missing) == 1 else ("are", "them")
    return f"On this system, {join_with_and(missing)} {verb} skipped. Docker adds {pronoun}: use {option}."
