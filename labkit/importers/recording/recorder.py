"""`labkit.record`: sample a cluster and record its operations, as a load test does, without sending load."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from labkit._internal import interrupts, text_decoding
from labkit._internal.names import API
from labkit._internal.notices import log as logger
from labkit._internal.operation_fields import OperationFields
from labkit.clusters import operation_events
from labkit.clusters.cluster import Cluster
from labkit.clusters.queries import connection_reuse
from labkit.clusters.settings import config_snapshot
from labkit.errors import BadInput, LabkitError, RunError
from labkit.importers.recording import request_log
from labkit.importers.request_logs.parsed_log import sanitize_name
from labkit.kit.background_run import BackgroundRun
from labkit.kit.measuring.live_display import chart_without_load, validate_live
from labkit.kit.measuring.metrics_sampling import ExtraMetricSources, sample_all_metrics
from labkit.kit.measuring.run_setup import run_on_existing_cluster
from labkit.kit.measuring.saved_logs import read_log_position, save_logs
from labkit.kit.parameters.base import param, param_with_new_default
from labkit.kit.parameters.load_parameters import ReadLoadParameters
from labkit.kit.parameters.server_parameters import ServerParameters
from labkit.kit.sample_argument import SampleArgument, validate_sampled_queries
from labkit.metrics.query_probe import QueryProbe, SampledQuery
from labkit.results import run_labels
from labkit.results.schema import RECORDING, ImportedBlock
from labkit.results.schema.events import UserOperation
from labkit.results.store import Run

_LOG_LINES = 1000


class RecordingOptions(ServerParameters):
    """The options that are stored with a recording."""

    experiment = RECORDING

    log: str = param("", "the file name of the load generator's request log")
    sample_interval_s: float = param_with_new_default(ReadLoadParameters, "sample_interval_s", 1.0)


def record(
    cluster: Cluster,
    log: str | os.PathLike[str] | None = None,
    *,
    encoding: str = "",
    sample: SampleArgument | None = None,
    sample_interval_s: float = 1.0,
    label: str = "",
    note: str = "",
    live: bool = True,
) -> Recording:
    """Sample a cluster and record its operations while another tool, such as JMeter or k6, sends the load.

    For example::

        with labkit.record(stack, log="before.jtl") as recording:
            subprocess.run("jmeter -n -t reads.jmx -l before.jtl".split(), check=True)
        recording.run.plot(["throughput", "latency", "cpu", "memory"])

    Args:
        cluster: from `labkit.compose()`, `labkit.up()` or `labkit.cluster()`.
        log: the request log of JMeter, k6 or pgbench, or a pattern such as "pgbench_log.*". It is read when the
            recording stops, and only requests within the recording count. The run's tables and plots then cover the
            time from the first of these requests to the last, and `table()` has a row for each label.
        encoding: the log's encoding, if labkit guesses it wrongly.
        sample: your own queries by name, as in `labkit.load_test`.
        sample_interval_s: the seconds between two samples.
        label, note: a name and a note for the run.
        live: whether JupyterLab shows a chart of CPU use and operations until the recording stops.

    Raises BadInput listing all invalid arguments. A log that cannot be used raises nothing: the run keeps its samples,
    a warning is logged, and `run.problem` has the reason.
    """
    if not isinstance(cluster, Cluster):
        raise BadInput(f"cluster: {cluster!r:.60} is not a cluster; `labkit.compose()` or `labkit.up()` returns one")
    problems, path = run_labels.validate_label_and_note(label, note) + validate_live(live), None
    if isinstance(log, str | os.PathLike) and os.fspath(log):
        path = Path(log).expanduser().absolute()
    elif log is not None:
        problems.append(f"log: {log!r:.60} is not the path of a file")
    queries = validate_sampled_queries(cluster, sample, problems)
    values = {"provider": cluster.provider, "cluster": cluster.name, "sample_interval_s": sample_interval_s}
    try:
        options = RecordingOptions.build(values | {"log": sanitize_name(path.name) if path else ""})
        text_decoding.check_encoding(encoding)
    except BadInput as error:
        problems += error.problems
    if problems:
        raise BadInput(problems, subject="arguments")
    return Recording(lambda: _record_run(cluster, options, path, encoding, label, note, queries, live=live))


class Recording(BackgroundRun):
    """A recording of a cluster; from `labkit.record`.

    Use it in a with-block, or with `start()`, `stop()` and `run`, like a `BackgroundLoad`.
    """

    _noun, _created_by, _error_class = "recording", "labkit.record", RunError

    def __init__(self, open_run: Callable[[], contextlib.AbstractContextManager[Run]]) -> None:
        super().__init__()
        self._open = open_run

    def __repr__(self) -> str:
        return f"<Recording: {self._run.state if self._run else 'not started'}>"

    def _open_run(self) -> contextlib.AbstractContextManager[Run]:
        return self._open()


@contextlib.contextmanager
def _record_run(
    cluster: Cluster,
    p: RecordingOptions,
    log: Path | None,
    encoding: str,
    label: str,
    note: str,
    queries: Sequence[SampledQuery],
    *,
    live: bool,
) -> Iterator[Run]:
    """Yield a new run while sampling. On exit, even after an error, store its one block with the log's requests."""
    with contextlib.ExitStack() as stack:
        with connection_reuse.reuse_connections(), run_labels.label_new_runs(label, note):
            run = stack.enter_context(run_on_existing_cluster(p, cluster))
            log_position = read_log_position(cluster)
            running = [server.name for server in run.record.nodes if server.role]
            run.update(configured=config_snapshot.read_configurations([cluster.node(name) for name in running]))
            extra = ExtraMetricSources(probes=[QueryProbe(query, cluster, run) for query in queries])
            sampler = stack.enter_context(sample_all_metrics(run, cluster, p.sample_interval_s, [], extra))

        def record_operation(operation: OperationFields, at_ns: int) -> None:
            run.record_event(UserOperation.from_fields(operation, at_ns - run.epoch_ns))

        stack.enter_context(operation_events.listen_for_operations(cluster.nodes, record_operation))
        if live:
            stack.enter_context(chart_without_load(run, cluster, sampler))
        from_ns = run.now_ns()
        epoch_unix_ns = time.time_ns() - from_ns
        sampler.sample_now()
        try:
            yield run
        finally:
            with interrupts.defer_sigterm():
                sampler.sample_now()
                block = ImportedBlock(
                    block=0,
                    round=0,
                    workload=request_log.WORKLOAD,
                    arm=request_log.ARM,
                    nodes=running,
                    connections={API: 0},  # As with `labkit.http`, labkit does not know which node serves a request.
                    from_ns=from_ns,
                    warm_until_ns=from_ns,
                    to_ns=run.now_ns(),
                    requests=0,
                    one_in=1,
                    errors_recorded=False,
                )
                run.record_blocks(block)
                if run._events_of(UserOperation):
                    with contextlib.suppress(LabkitError):
                        save_logs(run, cluster, lines=_LOG_LINES, since=log_position)
            if log is not None:
                try:
                    request_log.store_requests(run, block, log, encoding, epoch_unix_ns)
                except BadInput as error:
                    problem = "; ".join(error.problems)
                    logger.warning("%s has its samples, but no requests: %s", run.id, problem)
                    run.record_blocks(block.with_changes(log_problem=problem.replace(f"{log.parent}{os.sep}", "")))
