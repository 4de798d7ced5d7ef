"""`labkit.load_test` and `labkit.background_load`: one workload on a running cluster, recorded as a run.

`load_test` comes first, followed by its steps in the order in which they run. `background_load` uses them too.
"""

import contextlib
import dataclasses
import functools
import math
import numbers
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Unpack

import numpy as np

from labkit._internal import interrupts, names
from labkit._internal.notices import print_notice
from labkit._internal.number_formatting import format_quantity
from labkit._internal.operation_fields import OperationFields
from labkit._internal.progress import Progress
from labkit._internal.remedies import make_text_remedy
from labkit.clusters import operation_events
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.clusters.queries import connection_reuse, slow_logins
from labkit.clusters.replication import stall_diagnosis
from labkit.clusters.replication.replica_isolation import is_asynchronous
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, LabkitError, LoadError, WaitTimeout
from labkit.kit import http_arguments
from labkit.kit.arguments import ValidatedLoadTest, WorkloadArgument, WorkloadOrBackends, validate_load_test
from labkit.kit.background_run import BackgroundRun
from labkit.kit.keyed_writes import prepare_key_logging
from labkit.kit.load_options import LoadTestOptions
from labkit.kit.load_targets import Targets
from labkit.kit.login_renewal import renew_logins
from labkit.kit.measuring import user_scripts
from labkit.kit.measuring.interleaved_time_slices import measure_arms
from labkit.kit.measuring.live_view import is_in_jupyter
from labkit.kit.measuring.measured_rounds import plan_rounds
from labkit.kit.measuring.metrics_sampling import ExtraMetricSources
from labkit.kit.measuring.prepared_load import LoadPlan, PreparedLoad, plan_load, reserve_users_table, start_measurement
from labkit.kit.measuring.run_setup import run_on_existing_cluster
from labkit.kit.measuring.saved_logs import LogPosition, read_log_position, save_logs
from labkit.kit.option_table import append_option_table
from labkit.kit.option_types import BackgroundLoadKeywords, Integer, LoadTestKeywords
from labkit.kit.parameters.offered_load import build_arrival_process
from labkit.kit.sample_argument import SampleArgument
from labkit.kit.seeding import precompute_user_keys
from labkit.kit.waiting_commits import explain_failed_writes, wait_for_waiting_commit, warn_about_waiting_commits
from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.generator import generator_pool, write_load
from labkit.loadgen.generator.background_job import BackgroundJob
from labkit.loadgen.workloads.append_rows import InsertWorkload
from labkit.metrics.query_probe import QueryProbe
from labkit.results import layout, run_labels
from labkit.results.schema.events import InsertWorkloadTarget, UserOperation
from labkit.results.store import Run

_LOG_LINES = 1000
_UNREPLICATED_S = 1.5
_BACKEND_REMEDIES = (
    make_text_remedy("if each write is slow, as with a costly password hash, use only one writer"),
    make_text_remedy("if a write reads from a replica, restart the backend with its reads on the primary"),
)
_BACKGROUND_DEFAULTS = {"duration_s": write_load.MAX_DURATION_S, "warmup_s": 0.0}


def load_test(
    cluster: Cluster,
    workload: WorkloadOrBackends,
    on: Targets = "primary",
    *,
    vus: Integer | None = None,
    rate: float | None = None,
    duration_s: float = 10.0,
    connections: Integer | None = None,
    sample: SampleArgument | None = None,
    live: bool = True,
    **options: Unpack[LoadTestKeywords],
) -> Run:
    """Run one load test on a cluster, sample its nodes and the host meanwhile, and return the recorded run.

        run = labkit.load_test(cluster, "get-user", on="replicas", vus=100, duration_s=10)
        run.plot(["throughput", "latency", "cpu"])

    Args:
        cluster: from `labkit.up()`, `labkit.cluster()` or `labkit.compose()`.
        workload: "get-user" or "search-users" (both need `labkit.seed`); "insert", whose acknowledged keys are recorded
            for `labkit.audit`; one of pgbench's built-ins, such as "select-only"; the path of a pgbench script; the
            text of one; or a request of `labkit.http`, or a list of them. To compare backends, pass a dict of requests
            or lists by name, such as `{"old": old.get(path), "new": new.get(path)}`. Each entry is then a target with
            its own address and login, as with a dict in `on`.
        on: "primary", "replicas", "all", a node or its name, or a list of nodes. To compare several targets, pass a
            dict of them by name. The targets then alternate in short turns, until each has been measured for
            `duration_s`. `run.answer` gives each target's change in throughput and latency against the first target,
            with confidence intervals. Omit `on` for HTTP requests: the backend chooses the nodes. "replicas" and "all"
            are refused if one of their nodes has crashed. They leave out any other node that does not respond, such
            as one that you have killed, and the summary names it.
        vus: virtual users, each of which waits for its response before it sends the next request; 10 by default.
        rate: requests per second, sent whether or not earlier ones were served; in place of `vus`.
        duration_s: the measured seconds, which follow a warm-up of `warmup_s`. By default, the warm-up takes 0.5 s, or
            until every virtual user has had a response, but at most `duration_s`. A load of HTTP reads on one backend
            warms up for at least a quarter of `duration_s`, up to 5 s.
        connections: the total, divided among the nodes; by default as many as the users can keep busy, at most 32.
            HTTP requests get up to one per user, or one per request per second of `rate` (32 to 1,000).
        sample: your own queries by name, for `run.samples(name)` and `run.plot(name)`. Each runs on the current primary
            at every sample; `(node, query)` names another node. Text columns name the series, and numeric columns are
            the values. A query may return 100 rows, and leaves a gap if it takes over 2 s.
        live: whether JupyterLab shows a chart while the load runs, and a terminal's progress line the rate, p99 and
            errors. Both disappear when the load ends.
        label, note: a name by which `labkit.open_run` finds the run, and a remark stored with it; none by default.
        executor: a `concurrent.futures.Executor` whose workers generate the load; by default, local processes do.
        options: see the table below, in which an arm is one target of `on`, and a block is one period of load on an
            arm. `seed=run.parameters["seed"]` repeats the random values of a run.

    Without `processes`, SQL reads by users who do not pause get "auto", but at most one load generator for every 8
    users and connections. Other loads get one.

    A request that fails is recorded, not raised. Raises BadInput listing all invalid arguments before anything
    starts, and LoadError if the load cannot connect. If commits would wait for a missing synchronous replica, a script
    that writes raises ClusterError, as does "insert" on attached servers. Other write loads print a warning.
    """
    arguments = {"vus": vus, "rate": rate, "duration_s": duration_s, "connections": connections, **options}
    arguments |= {"sample": sample, "live": live}
    request = validate_load_test(cluster, workload, on, arguments, in_background=False)
    p, targets = request.options, len(request.serving)
    load_s = targets * p.estimate_load_per_arm_s(in_turns=p.interleaves_arms and targets > 1)
    target_names = on if isinstance(on, str) and not request.api_arms else p.on
    bar = Progress(_name_load(request, target_names), load_s, "s")
    prolongs_warmup = options.get("warmup_s") is None  # A given `warmup_s` is fixed, even if it is the default.
    with _open_run_and_load(request, bar, live=request.live, prolongs_warmup=prolongs_warmup) as load, bar:
        _measure_load(load, p, None if request.api_arms else cluster)  # A backend's pool outlasts its arm's load.
    return load.run  # Leaving the with-block has stored the last samples, and marked the run complete.


def _name_load(request: ValidatedLoadTest, target_names: str) -> str:
    """Name a load in its progress line: `no index: search-users on primary, 10 users`."""
    p = request.options
    name = f"{p.workload_names[0]} on {target_names}"
    if p.vus:
        name += f", {format_quantity(p.vus, 'user')}"
    return f"{request.label}: {name}" if request.label else name


@contextlib.contextmanager
def _open_run_and_load(
    request: ValidatedLoadTest, bar: Progress, *, live: bool, prolongs_warmup: bool
) -> Iterator[PreparedLoad]:
    """Create the run, and start the load generators and the metrics sampler. The steps end in the reverse order."""
    cluster, p = request.cluster, request.options
    with contextlib.ExitStack() as stack:
        # Wait for slow logins only here: a failover in the caller's with-block needs the short timeouts.
        with slow_logins.wait_for_slow_logins(cluster, skipped=request.unresponsive_nodes):
            _refuse_hanging_inserts(request)
            stack.enter_context(interrupts.raise_on_sigterm())
            if request.api_arms:
                stack.enter_context(renew_logins(http_arguments.list_requests(request.http_workload)))
                request = dataclasses.replace(request, api_arms=http_arguments.build_api_arms(request.http_workload))
            generator_stack = stack.enter_context(contextlib.ExitStack())  # so that the generators outlast the run
            run = stack.enter_context(_open_run(request))
            plan = _prepare_workload(request, run)
            processes = _settle_generator_count(request, run, plan)
            generators = generator_stack.enter_context(generator_pool.borrow_generators(processes, request.executor))
            if plan.users_table and request.executor is None:
                precompute_user_keys(plan.users_table, "ids" if p.workload == names.GET_USER else "names")
            stack.enter_context(reserve_users_table(p, cluster, plan))
            sources = _list_metric_sources(request, run)
            measurement = start_measurement(
                p, run, cluster, generators, bar, plan, sources, prolongs_warmup=prolongs_warmup, live=live
            )
            with connection_reuse.reuse_connections():  # from here on, the sampler writes the run's table `samples`
                load = stack.enter_context(measurement)
            stack.enter_context(_record_operations(cluster, run))
        yield load


def _is_insert(request: ValidatedLoadTest) -> bool:
    return request.options.workload == names.INSERT and not request.api_arms


def _refuse_hanging_inserts(request: ValidatedLoadTest) -> None:
    """Raise Declined if commits would hang on attached servers. On labkit's own, a load may be meant to show that."""
    if _is_insert(request) and not PROVIDER_DECLARATIONS[request.options.provider].owns_servers:
        stall_diagnosis.check_enough_sync_replicas(request.cluster.primary())


@contextlib.contextmanager
def _open_run(request: ValidatedLoadTest) -> Iterator[Run]:
    """Create runs/load-test/ID/ in the data folder. Afterwards, save any logs, and mark the run complete or failed."""
    with contextlib.ExitStack() as stack:
        with connection_reuse.reuse_connections(), run_labels.label_new_runs(request.label, request.note):
            run = stack.enter_context(run_on_existing_cluster(request.options, request.cluster))
        if request.omitted_nodes:
            run.update(omitted_nodes=request.omitted_nodes)
        stack.callback(_save_logs_after_operation_or_error, run, request, read_log_position(request.cluster))
        yield run


def _prepare_workload(request: ValidatedLoadTest, run: Run) -> LoadPlan:
    """Prepare the servers and the run for HTTP requests, insert, scripts or a built-in read workload."""
    if request.api_arms:
        return _prepare_http_requests(request, run)
    if _is_insert(request):
        return _prepare_inserts(request, run)
    p = request.options
    data = DatasetSpec(**request.seeded.spec.as_json()) if request.seeded else DatasetSpec(p.users)
    plan = plan_load(p, run, request.cluster, request.serving, data)
    if request.seeded:
        run.update(dataset=request.seeded)
    return plan


def _prepare_http_requests(request: ValidatedLoadTest, run: Run) -> LoadPlan:
    workloads = list(request.api_arms.values())
    if any(workload.writes for workload in workloads):
        warn_about_waiting_commits(run, request)
    if any(workload.logs_keys for workload in workloads):
        with explain_failed_writes(request.cluster):
            prepare_key_logging(run, request.cluster, workloads)
    return LoadPlan(request.serving, {request.options.workload_names[0]: workloads[0]}, arm_workloads=request.api_arms)


def _prepare_inserts(request: ValidatedLoadTest, run: Run) -> LoadPlan:
    """Create the table of the workload insert, and record it for `labkit.audit`."""
    p = request.options
    warn_about_waiting_commits(run, request)
    _, serving = user_scripts.prepare_workload(p, run, request.cluster, request.serving)  # limits on attached servers
    inserts = InsertWorkload(p.rows_per_tx, p.payload_bytes, load=run.path.name)
    (primary, *_), *_ = (target.nodes for target in request.serving.values())
    if not PROVIDER_DECLARATIONS[p.provider].owns_servers:
        print_notice(f"writing on {primary.name} to the table {inserts.table}, which is not dropped afterwards")
    system_identifier = write_load.ensure_insert_table(primary, inserts)
    run.record_event(InsertWorkloadTarget(table=inserts.table, load=inserts.load, system_identifier=system_identifier))
    return LoadPlan(serving, {p.workload_names[0]: inserts})


def _settle_generator_count(request: ValidatedLoadTest, run: Run, plan: LoadPlan) -> int:
    """Return the number of load generators. Record the default of 1 for a script that the server has found to write."""
    if request.has_default_processes and any(workload.writes for workload in plan.workloads.values()):
        run._record_generator_count(1)
        return 1
    return request.options.processes


def _list_metric_sources(request: ValidatedLoadTest, run: Run) -> ExtraMetricSources:
    """Return what to sample besides the nodes and the host: the user's queries, and the backend of HTTP requests."""
    probes = [QueryProbe(query, request.cluster, run) for query in request.sampled_queries]
    apis = {arm: workload.origin for arm, workload in request.api_arms.items()}
    return ExtraMetricSources(probes=probes, mask_log=request.mask_secrets, apis=apis)


def _record_operations(cluster: Cluster, run: Run) -> contextlib.AbstractContextManager[object]:
    """Record the operations on the cluster during the with-block, such as a kill, as events of the run."""

    def record(operation: OperationFields, started_ns: int) -> None:
        run.record_event(UserOperation.from_fields(operation, started_ns - run.epoch_ns))

    return operation_events.listen_for_operations(cluster.nodes, record)


def _measure_load(load: PreparedLoad, p: LoadTestOptions, cluster: Cluster | None = None) -> Run:
    """Send the load. The generators write its requests to the run's table `ops`, and each block goes into run.json."""
    measure_arms(load, plan_rounds(load, p.rounds, build_arrival_process(p), p.block_s), p, cluster)
    return load.run


def _save_logs_after_operation_or_error(run: Run, request: ValidatedLoadTest, since: LogPosition) -> None:
    """Save the server logs if the run saw a cluster operation or a failed request."""
    with interrupts.defer_sigterm(), contextlib.suppress(LabkitError):
        if run._events_of(UserOperation) or any(getattr(block, "sqlstates", None) for block in run.blocks):
            save_logs(run, request.cluster, lines=_LOG_LINES, mask=request.mask_secrets, since=since)


def background_load(
    cluster: Cluster,
    workload: WorkloadArgument,
    on: Targets = "primary",
    *,
    vus: Integer | None = None,
    rate: float | None = None,
    connections: Integer | None = None,
    sample: SampleArgument | None = None,
    live: bool = True,
    **options: Unpack[BackgroundLoadKeywords],
) -> BackgroundLoad:
    """Run a load test in the background until a with-block ends. Several such loads can run at once.

    For example::

        with labkit.background_load(cluster, "insert", vus=10) as writes:
            writes.wait_for_acknowledged(100)
            cluster.primary().kill()
        writes.run.plot(["throughput", "errors"])

    The arguments are those of `load_test`, with one target and no `executor`. There is no warm-up unless `warmup_s` is
    given, and `duration_s` is only an upper limit (24 hours by default). With `on="primary"` the connections find the
    new primary after a failover; to keep a load on one node, name that node.

    The load is running when the block is entered. Operations on the cluster, such as a kill, are recorded as events of
    the run. An exception or Ctrl-C stops the load too; the run is then marked failed, and keeps what was measured.

    In this table of `options`, an arm is the target `on`, and "each block" means the whole load.
    """
    arguments = {"vus": vus, "rate": rate, "connections": connections, "sample": sample, "live": live, **options}
    arguments = {**_BACKGROUND_DEFAULTS, **arguments}
    return BackgroundLoad(validate_load_test(cluster, workload, on, arguments, in_background=True))


class BackgroundLoad(BackgroundRun):
    """A load that runs while its caller does something else; from `labkit.background_load`.

    Use it in a with-block, or call `start()` in one notebook cell and `stop()` in a later one. Starting raises
    LoadError if the load cannot connect, and stopping raises it if a load generator has died.
    """

    _noun, _created_by, _error_class = "background load", "labkit.background_load", LoadError
    _job: BackgroundJob[Run]
    _waits_folder: str

    def __init__(self, request: ValidatedLoadTest) -> None:
        super().__init__()
        self._request = request

    def __repr__(self) -> str:
        state = self._run.state if self._run else "not started"
        return f"<BackgroundLoad {self._request.options.workload_names[0]}: {state}>"

    def wait_for_acknowledged(self, count: Integer = 1, deadline_s: float = 30.0) -> None:
        """Wait until `count` writes that were sent after this call began are acknowledged.

            writes.wait_for_acknowledged(100)

        A write is a transaction of "insert", a run of a script that writes, or an HTTP write with a status below 400.
        Raises WaitTimeout after `deadline_s`, and LoadError at once if the load only reads or is not running.
        """
        problems = []
        if not isinstance(count, numbers.Real) or not float(count) >= 1 or float(count) % 1:
            problems.append(f"count: {count!r} is not a whole number of at least 1")
        if not isinstance(deadline_s, numbers.Real) or not float(deadline_s) >= 0:
            problems.append(f"deadline_s: {deadline_s!r} is not a number of seconds")
        if problems:
            raise BadInput(problems)
        self._check_is_writing()
        with tempfile.NamedTemporaryFile(dir=self._waits_folder) as file:
            began_ns, reports = time.monotonic_ns(), bytearray()

            def has_enough() -> bool:
                reports.extend(file.read())
                sent_ns = np.frombuffer(bytes(reports), np.int64, len(reports) // 8)  # see `report_acknowledged_writes`
                if np.sign(sent_ns[abs(sent_ns) >= began_ns]).sum() >= count:
                    return True
                self._check_is_running()
                return False

            awaited = f"the acknowledgement of {format_quantity(int(count), 'new write')}"
            try:
                with explain_failed_writes(self._request.cluster):
                    wait_until(has_enough, deadline_s, awaited)
            except WaitTimeout as error:
                if self._request.api_arms:
                    error.remedies += _BACKEND_REMEDIES
                raise

    def wait_for_commit_at_risk(self) -> None:
        """Wait until a primary without replicas has a commit of this load that a kill would put at risk.

        With asynchronous replication, that is an acknowledged write, after which the load gets another 1.5 s. With
        synchronous replication, it is a commit that has waited in `SyncRep` for a second. Kill the primary at once
        then: if a client's timeout cancels that wait, PostgreSQL reports the commit as successful.

        If no commit waits, it returns after 15 s or 4 MiB of WAL. Raises as `wait_for_acknowledged` does.
        """
        self._check_is_writing()
        primary = self._request.cluster.primary()
        if is_asynchronous(primary):
            self.wait_for_acknowledged()
            time.sleep(_UNREPLICATED_S)
        else:
            wait_for_waiting_commit(primary)

    def _check_is_writing(self) -> None:
        if not self.run.record.load_writes:
            raise LoadError("this background load only reads, so it has no writes to wait for")
        self._check_is_running()

    def _check_is_running(self) -> None:
        if self._job.future.done():
            raise LoadError("the background load has ended, so it writes no more") from self._job.future.exception()

    @contextlib.contextmanager
    def _open_run(self) -> Iterator[Run]:
        hidden_bar = Progress("", 0, "s")
        live = self._request.live and is_in_jupyter()  # a progress line would garble the caller's output
        with (
            _open_run_and_load(self._request, hidden_bar, live=live, prolongs_warmup=False) as load,
            tempfile.TemporaryDirectory(prefix=".waits-", dir=load.run.path) as folder,
            _run_load_in_thread(dataclasses.replace(load, waits_folder=Path(folder)), self._request.options) as job,
        ):
            self._job, self._waits_folder = job, folder
            yield load.run


@contextlib.contextmanager
def _run_load_in_thread(load: PreparedLoad, p: LoadTestOptions) -> Iterator[BackgroundJob[Run]]:
    """Direct the load from a background thread. Yield once its warm-up has ended, and stop the load on exit."""
    measured_from_ns = Future[int]()
    stop_file = layout.make_stop_file_path(load.run.path)
    load = dataclasses.replace(load, stop_file=stop_file, on_start=measured_from_ns.set_result)
    job = BackgroundJob(None, functools.partial(_measure_load, p=p), load, drain_timeout_s=None)
    with contextlib.ExitStack() as stack:
        stack.push(interrupts.defer_sigterm()(job.__exit__))  # SIGTERM must not interrupt the storing of the results
        job.wait_until(measured_from_ns.done, math.inf, "the load to begin")
        time.sleep(max(0, measured_from_ns.result() - time.monotonic_ns()) / 1e9)
        yield job
        load.sampler.sample_now()  # Take a last sample while the connections are still open.


# These calls evaluate the annotations of both functions, so they come after BackgroundLoad.
_COMPARISON_OPTIONS = ("rounds", "comparison", "turns_s", "repeat_disturbed")
append_option_table(load_test, processes=None, seed=None)
append_option_table(background_load, omitted=_COMPARISON_OPTIONS, seed=None, **_BACKGROUND_DEFAULTS)
