"""Failover trials on the user's own servers (`manager=external`), which labkit attaches to but does not manage.

labkit only writes rows and checks afterwards which survived. The user causes and repairs the fault, either by hand or
with the shell commands `fault_command` and `repair_command`.
"""

import contextlib
import itertools
import random
import time

from labkit._internal import interrupts
from labkit._internal.notices import print_notice
from labkit._internal.progress import Progress
from labkit._internal.remedies import make_text_remedy
from labkit.clusters.capabilities import SignalTiming
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import table_ownership
from labkit.clusters.replication import stall_diagnosis, sync_replication
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, ClusterError, WaitTimeout
from labkit.experiments.managed_failover.parameters import COMMAND_FAULT_NAME, EXTERNAL_MANAGER, ManagedFailover
from labkit.experiments.managed_failover.trial import TrialObserver
from labkit.kit.measuring.metrics_sampling import sample_host_cpu
from labkit.kit.measuring.run_setup import run_on_existing_cluster
from labkit.loadgen.generator import server_limits
from labkit.loadgen.generator.generator_pool import GeneratorPool
from labkit.managers import proxy_uri
from labkit.managers.external_cluster import (
    SCRATCH_TABLE,
    attach_cluster,
    check_free_connections,
    create_scratch_table,
    find_newest_primary,
    wait_healthy,
)
from labkit.managers.fault_shell_commands import UserShellCommand, build_node_environment
from labkit.managers.manager_metadata import DEFAULT_PRESET, MANAGER_DECLARATIONS
from labkit.results import client_write_log, layout
from labkit.results.schema import FaultKind, ManagedFailoverBlock, ManagerPreset, events
from labkit.results.store import Run

_MANUAL_FAULT = FaultKind(
    fault="operator-action", does="whatever the operator of the servers, or a tool of theirs, does", serves=False
)
_COMMAND_FAULT = FaultKind(
    fault=COMMAND_FAULT_NAME, does="whatever fault_command does; its text is not recorded", serves=False
)
_PRIMARY_TIMEOUT_S = 30.0
_POLL_INTERVAL_S = 0.1
_STALL_S = 1.0
"""Writes count as stalled if no response arrives for this long, in addition to the writers' think time."""


def run_attached_trials(p: ManagedFailover) -> Run:
    """Run `trials` trials under write load on the servers that LABKIT_ATTACH names. Raises LabkitError.

    labkit itself never starts, stops, promotes or configures these servers. It only runs the user's commands, if any.
    """
    problems = [problem for command in list_user_commands(p) for problem in command.find_syntax_problems()]
    problems += [f"through: {problem}" for problem in proxy_uri.find_uri_problems(p.through)] if p.through else []
    if problems:
        raise BadInput(problems)
    cluster = attach_cluster(p.cluster)
    check_free_connections(cluster, p.writers)
    stall_diagnosis.check_enough_sync_replicas(cluster.primary())
    for warning in server_limits.list_timeout_warnings(cluster.nodes, p.timeout_s):
        print_notice(warning, in_hand_in=True)
    with cluster.primary().session() as connection:
        replication = sync_replication.read_sync_setting(connection)
    fault = _COMMAND_FAULT if p.fault_command else _MANUAL_FAULT
    for command in list_user_commands(p):
        command.print_with_secrets_masked()
    if p.fault_command and not p.repair_command and p.trials > 1:
        print_notice(
            f"there is no repair_command, so your HA manager must make every server healthy again within "
            f"{p.return_s:g} s (return_s) after each fault; if it cannot, press Ctrl-C and specify a repair_command"
        )
    with (
        table_ownership.reserve_table(cluster.nodes, SCRATCH_TABLE),
        run_on_existing_cluster(p, cluster) as run,
        GeneratorPool() as generators,
        Progress("trials", p.trials, "trials")
        if p.fault_command
        else Progress("watching", p.trials * p.effective_watch_s, "s") as bar,
    ):
        declaration = MANAGER_DECLARATIONS[EXTERNAL_MANAGER]
        run.update(
            planned={f"{EXTERNAL_MANAGER} {DEFAULT_PRESET} {fault.fault} {replication}/{replication.level}": p.trials},
            managers=[
                ManagerPreset(
                    manager=EXTERNAL_MANAGER, preset=DEFAULT_PRESET, title=declaration.title, store=declaration.store
                )
            ],
            faults=[fault],
        )
        for number in range(p.trials):
            seed = random.Random(f"{p.seed}:{number}").randrange(2**31)
            observer = TrialObserver(p, run, number, replication, fault.fault, seed)
            with create_scratch_table(cluster) as workload, sample_host_cpu(run, cluster, generators.pids):
                if p.through and not number:
                    proxy_uri.check_reaches_primary(p.through, cluster.primary(), SCRATCH_TABLE)
                with observer.run_writers(cluster, generators, workload):
                    (_run_command_trial if p.fault_command else _run_manual_trial)(observer, cluster, bar)
    return run


def _run_manual_trial(observer: TrialObserver, cluster: Cluster, bar: Progress) -> None:
    """Prompt the user to cause the fault by hand, keep writing for `effective_watch_s`, and record the trial."""
    p, old = observer.p, observer.old
    observer.keep_writing(p.before_s)
    observer.record_fault(old, SignalTiming(time.monotonic_ns()))
    print_notice(
        f"now: cause the fault that you want to test. {old.name} ({old.host}:{old.port}) is primary; labkit "
        f"writes to {SCRATCH_TABLE} and watches for {p.effective_watch_s:g} s"
    )
    observer.keep_writing(
        p.effective_watch_s,
        lambda waited_s: bar.update(observer.block * p.effective_watch_s + waited_s),
    )
    print_notice("done: stopping the writers and reading the rows back")
    observer.run.record_blocks(_stop_and_audit(observer, cluster))


def _run_command_trial(observer: TrialObserver, cluster: Cluster, bar: Progress) -> None:
    """Run a trial with the user's fault and repair commands, and record it.

    Raises ClusterError if the cluster is not healthy afterwards, unless this is the last trial and there is no
    `repair_command`.
    """
    p = observer.p
    trial = UserCommandTrial(observer, cluster)
    trial.execute()
    block = _stop_and_audit(observer, cluster).with_changes(healed_ns=trial.healed_ns)
    if block.new not in (None, block.old):
        by_itself = None if p.repair_command or not trial.awaits_recovery else trial.back_ns is not None
        block = block.with_changes(back_ns=trial.back_ns, by_itself=by_itself)
    observer.run.record_blocks(block)
    outage = "writes did not resume" if block.rto_ms is None else f"no writes for {block.rto_ms / 1e3:.2f} s"
    print_notice(
        f"trial {observer.block}: {outage}; {block.new or 'no server'} is primary; {block.reason}", in_hand_in=True
    )
    bar.update(observer.block + 1)
    if not trial.awaits_recovery:
        print_notice(
            "there is no repair_command: check your servers. To measure whether your HA manager restores them, "
            "set return_s"
        )
    elif trial.error and (p.repair_command or observer.block + 1 < p.trials):
        raise trial.error
    elif trial.error:
        print_notice(f"{trial.error.reason}; check your servers")


def _stop_and_audit(observer: TrialObserver, cluster: Cluster) -> ManagedFailoverBlock:
    """Stop the writers, check which acknowledged rows the final primary has, and return the trial's record."""
    observer.stop_writers(observer.load)
    final_primary, why_no_primary = _wait_for_primary(cluster)
    for node in map(cluster.node, observer.claims.current_primaries()):
        if node is not final_primary:
            observer.read_rows_from_second_primary(node)
    return observer.audit_rows(
        final_primary, why_no_primary, manager=EXTERNAL_MANAGER, preset=DEFAULT_PRESET, timings={}, phases=[]
    )


def _wait_for_primary(cluster: Cluster) -> tuple[Node | None, str]:
    """Wait for a primary. Return (the most recently promoted primary, ""), or (None, the reason) after a timeout."""
    try:
        primary = wait_until(
            lambda: find_newest_primary(cluster), _PRIMARY_TIMEOUT_S, "a server to be primary", interval_s=0.5
        )
    except WaitTimeout as error:
        roles = ", ".join(f"{name} {role or 'does not respond'}" for name, role in cluster.roles().items())
        return None, f"{error.reason} ({roles})"
    return primary, ""


def list_user_commands(p: ManagedFailover) -> list[UserShellCommand]:
    """Return the fault command and then the repair command, omitting any that is not set."""
    commands = {"fault_command": p.fault_command, "repair_command": p.repair_command}
    return [UserShellCommand(name, text, p.command_s) for name, text in commands.items() if text]


class UserCommandTrial:
    """A trial on attached servers in which the user's shell commands cause and repair the fault.

    `execute` sets these attributes:
        healed_ns: when the repair command started.
        back_ns: when the cluster was healthy again.
        error: set if the repair failed or the cluster stayed unhealthy. The caller still audits this trial's rows.
    """

    def __init__(self, observer: TrialObserver, cluster: Cluster) -> None:
        self._observer, self._cluster, self._p = observer, cluster, observer.p
        self._fault, *self._repair = list_user_commands(observer.p)
        self.healed_ns: int | None = None
        self.back_ns: int | None = None
        self.error: ClusterError | None = None

    @property
    def awaits_recovery(self) -> bool:
        """Whether to wait for a healthy cluster. A single trial without a repair waits only if `return_s` is given."""
        return bool(self._repair) or self._p.trials > 1 or "return_s" in self._p.model_fields_set

    def execute(self) -> None:
        """Run the fault command, wait, and repair. Once the fault command has started, the repair always runs.

        Raises ClusterError or LoadError if the trial has no result, for example because the fault command failed or had
        no visible effect.
        """
        observer, p = self._observer, self._p
        # Randomize the delay, or the fault would always occur at the same point of the manager's health check cycle.
        observer.keep_writing(p.before_s * (1 + random.Random(observer.seed).random()))
        if wait_healthy(self._cluster, observer.replication, p.return_s) is not observer.old:
            raise ClusterError(f"{observer.old.name} is no longer the primary, though fault_command was not run yet")
        print_notice(f"trial {observer.block}: running fault_command, with {observer.old.name} as primary")
        write_log_path = layout.write_log_path(observer.run.path, observer.block)
        with contextlib.closing(client_write_log.WriteLogTail(write_log_path)) as tail:
            tail.read_new()
            observer.record_fault(observer.old, SignalTiming(time.monotonic_ns()))
            try:
                self._fault.run(self._build_command_environment(observer.old))
                self._keep_writing_during_fault(tail)
                # Read the old primary's rows before the repair command, which may remove them with pg_rewind.
                observer.read_old_primary_if_split_brain()
            except BaseException:
                self._repair_after_abort()
                raise
        try:
            self._run_repair()
            if self.awaits_recovery:
                self._wait_until_healthy()
        except ClusterError as error:
            observer.run.record_event(events.ClusterHealthy(block=observer.block, lacks=error.reason))
            self.error = error

    def _build_command_environment(self, primary: Node | None) -> dict[str, str]:
        return {
            "LABKIT_TRIAL": str(self._observer.block),
            **build_node_environment("LABKIT_OLD_PRIMARY", self._observer.old),
            **build_node_environment("LABKIT_PRIMARY", primary),
        }

    def _keep_writing_during_fault(self, tail: client_write_log.WriteLogTail) -> None:
        """Keep the writers running until it is time to repair the fault.

        If the parameter `watch_s` is set, wait that many seconds. Otherwise wait for a sign of the fault (a write
        stalls or fails, or the primary changes), and then until writes have succeeded for `after_s` seconds. If writes
        do not recover, give up `outage_s` seconds after the first sign. Raises ClusterError if there is no sign within
        `command_s` seconds.
        """
        observer, p = self._observer, self._p
        if p.watch_s:
            observer.keep_writing(p.watch_s)
            return
        last_disruption: float | None = None
        deadline, rows, claims = time.monotonic() + p.command_s, 0, (1, [observer.old.name])
        acknowledged_ns = [observer.fault_ns]
        while (now := time.monotonic()) < deadline:
            now_ns = observer.run.now_ns()
            outcomes = [entry for entry in tail.read_new() if entry.kind != client_write_log.INTENT]
            # Find stalls from the timestamps in the writers' log. This loop alone would miss a stall that began and
            # ended while fault_command was still running.
            acknowledged_ns = sorted(
                [acknowledged_ns[-1], *(entry.t_ns for entry in outcomes if entry.kind == client_write_log.OK)]
            )
            pause_ns = max(later - earlier for earlier, later in itertools.pairwise([*acknowledged_ns, now_ns]))
            rows += len(acknowledged_ns) - 1
            new_claims = sum(claim.from_ns > observer.fault_ns for claim in observer.claims.list_primary_periods())
            previous_claims, claims = claims, (1 + new_claims, observer.claims.current_primaries())
            writes_stalled = pause_ns / 1e9 > _STALL_S + p.think_s or any(
                entry.kind != client_write_log.OK for entry in outcomes
            )
            if writes_stalled or claims != previous_claims or not claims[1]:
                deadline = now + p.outage_s if last_disruption is None else deadline
                last_disruption, rows = now, 0
            elif last_disruption is not None and now - last_disruption >= p.after_s and rows > p.writers:
                return
            observer.keep_writing(_POLL_INTERVAL_S)
        if last_disruption is None:
            raise ClusterError(
                f"fault_command had no visible effect: for {p.command_s:g} s after it ran, {observer.old.name} "
                "stayed the only primary, and no write failed or stalled",
                remedy=[
                    make_text_remedy("check the command"),
                    make_text_remedy("set watch_s for a fault that may have no visible effect"),
                ],
            )

    def _run_repair(self) -> None:
        """Run the repair command, if there is one. Raises ClusterError."""
        observer = self._observer
        for repair in self._repair:
            with interrupts.defer_sigterm():
                primary = None
                try:
                    primary = find_newest_primary(self._cluster)
                finally:  # Repair even if Ctrl-C interrupts the query above, which takes seconds on a dead host.
                    self.healed_ns = observer.run.now_ns()
                    repair.run(self._build_command_environment(primary), finish=True)
            observer.run.record_event(events.FaultRemoved(block=observer.block, node=observer.old.name))

    def _repair_after_abort(self) -> None:
        """Run the repair command when the trial aborts, so that the servers are not left broken."""
        if not self._repair:
            print_notice("the trial is aborted, and there is no repair_command: check your servers")
            return
        print_notice("the trial is aborted: running repair_command first")
        try:
            self._run_repair()
        except ClusterError as error:
            print_notice(f"{error.reason}: check your servers")
        else:
            print_notice("repair_command has finished; labkit does not wait until the cluster is healthy")

    def _wait_until_healthy(self) -> None:
        """Wait until the cluster is healthy and acknowledges writes. Raises WaitTimeout, LoadError."""
        observer, p = self._observer, self._p
        try:
            wait_healthy(self._cluster, observer.replication, p.return_s)
            self.back_ns = observer.run.now_ns()
            observer.load.wait_acknowledged(p.writers + 1, p.return_s)
        except WaitTimeout as error:
            hint = "check repair_command" if self._repair else "specify a repair_command"
            error.remedies = (make_text_remedy(hint), make_text_remedy("raise return_s"))
            raise
        observer.run.record_event(events.ClusterHealthy(block=observer.block))
