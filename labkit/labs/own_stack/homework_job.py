"""The calls of lab 4 that are not the kit's: the moves of the reads, the stored runs, the checks and the report."""

import tempfile
import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pandas as pd

from labkit._internal.notices import print_notice, wait_for_enter
from labkit._internal.optional_readings import OptionalReading
from labkit._internal.remedies import make_text_remedy
from labkit.analysis.html_charts.notebook_output import CellOutput, display_outputs
from labkit.analysis.notebook_figures import SERIES_NAMES
from labkit.clusters.cluster import Cluster
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.system import containerization, external_commands
from labkit.errors import BadInput, LabkitError
from labkit.kit.backend import failed_requests, table_scans, waiting
from labkit.kit.backend.backend import Backend
from labkit.kit.backend.discovery import backend_ports
from labkit.kit.backend.discovery.backend_api import mask_text
from labkit.kit.http_api import ApiRequest
from labkit.kit.measuring.notebook_runs import LABELS_WITHOUT_VERDICT, record_after_cell
from labkit.labs.own_stack import (
    kill_plan,
    kill_report,
    quota_loads,
    replica_scans,
    second_backend,
    stack_checks,
    stack_finding,
    step_runs,
)
from labkit.labs.own_stack.read_comparison import compare_reads
from labkit.labs.own_stack.stack_job import StackJob
from labkit.labs.own_stack.step_runs import READ_TARGETS, Reads, RunsByName, StoredRuns
from labkit.labs.provenance.kernel_page import warn_if_outdated
from labkit.results.store import Run

_EXAMPLE_MOVE = "READ_FROM=replicas docker compose up --detach --no-deps backend"
_RUN_ON_HOST = (
    "the command ran in labkit's container, which may not see your project's folder; "
    'in JupyterLab, set {} = "", and run the command on the host when the lab asks you to'
)
_MAX_CHECK_AGE_S = 2.0  # enough to start the next cell, but not to move the reads by hand


class _RecordedChecks(NamedTuple):
    """The result of `labkit.check_reads` for a step's loads, and the monotonic time at which these were recorded."""

    step: str
    table: pd.DataFrame
    recorded_at_s: float


class HomeworkJob(StackJob):
    """One execution of lab 4; from `labkit.start_lab`. A *step* is "before" or "after" the move of the reads."""

    _why_no_first_quota = ""  # With `before_url`, no run can store this until the turns have run.
    _checks: _RecordedChecks | None = None  # those of the last recorded loads, unless the reads have moved since
    _replica_scans: replica_scans.ReplicaScanCounter | None = None  # since the first move to the replicas

    def open_runs(self) -> tuple[dict[str, list[Run]], dict[str, Run], dict[str, Run]]:
        """Open this project's newest stored runs: the read loads, the loads with a CPU quota, and the kills.

        The first dict has a list for each step, and for later pairs "before 2" and so on. The second has a run for each
        step, and the third a write load for each mode. A step that did not end is left out.
        """
        stored = StoredRuns(self._project)
        reads, limited, kills = stored.find_reads(), stored.find_quota_runs(), stored.find_kills()
        if steps := [*reads, *map(step_runs.name_quota_step, limited), *kills]:
            print_notice(f"This project has stored runs, which each step replaces as it runs: {', '.join(steps)}.")
        return reads, limited, kills

    def prepare_stack(self, stack: ComposeCluster) -> dict[str, Any]:
        """Check the stack, restore what an aborted lab has left, and run `move_reads_back`.

        Returns the arguments of `labkit.find_backend`. A lone primary suffices, and a problem that affects only the
        failover is a warning. Raises ClusterError if a replica does not stream.
        """
        p = self.parameters
        if len(stack.nodes) > 1:
            stack_checks.check_streaming(stack)
        if not self._is_example:
            stack_checks.check_moves_are_possible(stack, p)
        stack_checks.print_problems(stack, p["mode"])
        arguments = super().prepare_stack(stack)
        if p["move_reads_back"]:
            # The restart may empty the backend's pool, by which labkit recognizes a backend outside the project.
            arguments["other_urls"] = [] if arguments["url"] else backend_ports.list_client_urls(stack)
            arguments["deadline_s"] = waiting.RESTART_DEADLINE_S
            _run_command("move_reads_back", p["move_reads_back"])
        return arguments

    def move_reads(self, stack: ComposeCluster, step: str, pair: int = 1) -> None:
        """Move the reads to the nodes of a step: run `move_reads` or `move_reads_back`, or else wait for you.

        The first loads do not wait, and a later pair moves nothing if the last loads were of the same step. The first
        move to the replicas raises ClusterError unless there are replicas, and all of them stream, and RunNotFound if
        the first loads are missing. Raises BadInput if the command fails.
        """
        checks, self._checks = self._checks, None  # If the next check fails, a rerun moves the reads.
        if pair > 1 and checks and checks.step == step:
            return
        p, target = self.parameters, READ_TARGETS[step]
        parameter = "move_reads" if step == "after" else "move_reads_back"
        if (step, pair) == ("after", 1):
            self._prepare_first_move(stack)
        if p[parameter]:
            _run_command(parameter, p[parameter])
        elif self._is_example:
            # The next check waits for the backend. `--wait` would take until Docker's health check, 5 s later.
            self._compose_example("up --no-build --detach --no-deps backend", target)
        elif (step, pair) != ("before", 1):
            try:
                wait_for_enter(f"Make your backend read from the {target}, restart it if necessary, and press Enter. ")
            except NotImplementedError, EOFError:
                raise BadInput(stack_checks.CANNOT_ASK) from None
        self._replica_scans = replica_scans.ReplicaScanCounter(stack) if (step, pair) == ("after", 1) else None

    def _prepare_first_move(self, stack: ComposeCluster) -> None:
        p = self.parameters
        stack_checks.check_replicas(stack, is_listed=isinstance(self._project, list | tuple))
        if not p["before_url"]:
            step_runs.get_step(StoredRuns(self._project).find_reads(), "before")
        stack_checks.print_problems(stack, p["mode"])
        if command := p["move_reads"] or (_EXAMPLE_MOVE if self._is_example else ""):
            display_outputs([CellOutput({"text/markdown": f"```sh\n{mask_text(command)}\n```"})])

    def needs_first_loads(self, stack: ComposeCluster, reads: Sequence[ApiRequest], runs: Reads) -> bool:
        """Return whether to run the loads before the move.

        They are not needed if the stack has replicas, and either `before_url` is set, or `runs` has the loads of a lone
        primary whose new replicas already serve the reads.

        If they are, and the comparison would have no confidence interval, this prints how to start a second backend.
        """
        p = self.parameters
        if stack.replicas() and (p["before_url"] or self._keep_lone_loads(stack, reads, runs.get("before", ()))):
            return False
        if not (self._is_example or p["before_url"] or p["repeats"] > 1):
            with OptionalReading():
                if advice := second_backend.describe_start(stack, reads[0].api.origin.url + reads[0].api._path_prefix):
                    print_notice(advice)
        return True

    def _keep_lone_loads(self, stack: Cluster, reads: Sequence[ApiRequest], stored: Sequence[Run]) -> bool:
        """Return whether the first loads measured a lone primary whose replicas now serve, and if so record them."""
        if not stored or len(stored[0].record.nodes) > 1:
            return False
        if "replicas" not in set(table_scans.measure_requests(stack, reads)[table_scans.SERVED_BY]):
            return False
        day = step_runs.get_start(stored[0]).partition("T")[0]
        print_notice(f"The loads before the move ran on {day}, when the stack had no replica.", in_hand_in=True)
        self._label("before")  # names their series in `labkit.collect`
        for run in stored:
            record_after_cell(run)
            failed_requests.check_requests(run)
        return True

    def record[Runs: (Run, list[Run])](
        self,
        runs: Runs,
        step: str,
        pair: int = 1,
        checks: pd.DataFrame | Mapping[str, pd.DataFrame] | None = None,
        table: Mapping[str, Any] | None = None,
    ) -> Runs:
        """Store the project and the step in a run or a list of runs, so that `open_runs` finds them. Return them.

        `step` may also be "before with a quota", "after with a quota" or a replication mode. A run without a label gets
        that of the step. Read loads come with their `checks` from `labkit.check_reads`, which turns have for each arm,
        and the `table` from `backend.describe_table`. If over 1 % of one failed, this warns, or at statuses such as 401
        and 404 raises BadInput.
        """
        loads = [runs] if isinstance(runs, Run) else runs
        for run in loads:
            run.update(label=run.label or self._label(step, pair))
            step_runs.store_step(run, self._project, step, pair)
            if step in map(step_runs.name_quota_step, READ_TARGETS):
                LABELS_WITHOUT_VERDICT.add(run.label)
        if checks is not None:
            facts = step_runs.collect_facts(loads, checks, table)
            if self._replica_scans:
                facts[replica_scans.FACT] = self._replica_scans.count()
            for run in loads:
                step_runs.store_load_facts(run, facts)
            checks_of_step = checks if isinstance(checks, pd.DataFrame) else checks.get(step, pd.DataFrame())
            self._checks = _RecordedChecks(step, checks_of_step, time.monotonic())
            for run in loads:
                failed_requests.check_requests(run)
            if overload := failed_requests.find_overload(step_runs.group_by_query(loads)):
                print_notice(f"Warning: {overload.reason}. Try vus = {overload.users}, and run all cells again.")
        return runs

    def _label(self, step: str, pair: int = 1) -> str:
        """Return the default label of a step's runs. In `labkit.collect`, all pairs have the same series."""
        label = step_runs.make_label(self._project, step_runs.name_step(step, pair))
        SERIES_NAMES[label] = step_runs.IN_TURNS if step == "after" and self.parameters["before_url"] else step
        return label

    def plan_quota(
        self, stack: Cluster, reads: Sequence[ApiRequest], users: int, step: str, runs: Reads, limited: RunsByName
    ) -> dict[str, Any]:
        """Return the `cpus` of each node, and the `request`, `vus` and `duration_s` of a step's load with a CPU quota.

        Before the move, a probe with `users` decides; after it, that load in `limited` does. The dict is empty without
        `allow_quota` on your own project, or after a notice on why there is no such load.
        """
        if not self._wants_quota():
            return {}
        earlier = step_runs.select_quota_runs(limited, runs).get("before")
        plan, reason = {}, self._why_no_first_quota if step == "after" else ""
        if step == "before" or (earlier and not reason):
            try:
                checks, duration_s = self._check_serving_nodes(stack, reads, step), self.parameters["duration_s"]
                plan = quota_loads.plan_load(stack, reads, checks, users, duration_s, step, earlier)
            except LabkitError as error:
                reason = f"There is no load with a CPU quota {step} the move: {mask_text(error.reason)}."
                print_notice(reason)  # the finding repeats it
        if step == "before":
            self._why_no_first_quota = reason
        step_runs.store_why_no_quota(runs.get(step, ()), reason)
        return plan

    def _check_serving_nodes(self, stack: Cluster, reads: Sequence[ApiRequest], step: str) -> pd.DataFrame:
        """Find which nodes serve the reads. Directly after a step's loads, reuse the check that preceded them."""
        checks = self._checks
        is_current = checks and checks.step == step and time.monotonic() - checks.recorded_at_s < _MAX_CHECK_AGE_S
        waiting.wait_for_backend(reads)
        if checks and is_current and list(checks.table.index) == [request.name for request in reads]:
            return checks.table
        return table_scans.measure_requests(stack, reads)

    def _wants_quota(self) -> bool:
        return self._is_example or bool(self.parameters["allow_quota"])

    def pool_reads(self, runs: Reads) -> dict[str, dict[str, list[Run]]]:
        """Return each query's runs for `tables.side_by_side` with `paired=True`: all complete pairs, or the turns.

        Raises RunNotFound if the loads before or after the move are missing.
        """
        return compare_reads(runs).runs_by_query

    def show_limits(self, runs: Reads, limited: RunsByName) -> None:
        """Display which nodes served the reads, what limited the first pair of loads, and the loads with a quota."""
        display_outputs(stack_finding.build_limits(compare_reads(runs), self._select_quota_pair(runs, limited)))

    def prepare_kill(
        self, stack: ComposeCluster, backend: Backend, mode: str, runs: Reads, kills: RunsByName
    ) -> dict[str, Any]:
        """Check that the primary may be killed in a mode, run `move_reads_back`, and wait for the backend.

        Returns the `primary`, the `replicas` to disconnect, the write load's `label`, and whether to `promote` a
        replica and to `undo` that, which needs `allow_undo`. The dict is empty after a notice if the experiment is not
        repeated or not possible.

        Raises before any change: ClusterError if a read load is missing or overloaded, a replica does not stream, or
        the failover would fail; BadInput if a read load had wrong requests; RunError if one meets `fail_if`.
        """
        p = self.parameters
        kill_plan.check_loads(runs, self._fail_if, allow_overload=p["allow_overload"])
        if notice := kill_plan.explain_finished(stack, mode, runs, kills, p):
            print_notice(notice)
            return {}
        stack_checks.check_streaming(stack)
        stack_checks.check_failover(stack, mode)
        is_example = self._is_example and stack.name == self._project  # A student may have assigned another stack.
        if not (plan := kill_plan.plan_kill(stack, mode, p, is_example=is_example)):
            return {}
        if p["move_reads_back"]:  # A registration may read from a replica, and a kill may have ended the backend.
            _run_command("move_reads_back", p["move_reads_back"])
        kill_plan.wait_for_registration(plan["primary"], backend.register, mode)
        return plan | {"label": self._label(mode)}

    def show_kills(self, kills: RunsByName, evidence: Mapping[str, kill_report.Evidence]) -> None:
        """Display each kill's mode, `evidence`, chart and audit, and a table of the lost rows."""
        kill_report.show_kills(kills, evidence, kill_plan.list_modes(self.parameters["mode"]))

    def show_warnings(self, runs: Reads, limited: RunsByName, kills: RunsByName) -> None:
        """Display each warning of the lab's runs once; nothing if there is none."""
        with_quota = self._select_quota_pair(runs, limited)
        display_outputs(stack_finding.build_warnings(compare_reads(runs), with_quota, kills))

    def show_finding(self, runs: Reads, limited: RunsByName, kills: RunsByName) -> None:
        """Display the finding, and a chart of the reads, with those under a CPU quota."""
        reads, with_quota = compare_reads(runs), self._select_quota_pair(runs, limited)
        why_no_quota = step_runs.read_why_no_quota(runs)
        if not why_no_quota and self._wants_quota():
            why_no_quota = "A load with a CPU quota was not run, or was interrupted."
        modes = kill_plan.list_modes(self.parameters["mode"])
        warn_if_outdated()
        display_outputs(stack_finding.build_finding(reads, with_quota, kills, modes, why_no_quota))

    def _select_quota_pair(self, runs: Reads, limited: RunsByName) -> dict[str, Run]:
        pair = step_runs.select_quota_runs(limited, runs)
        return pair if "after" in pair else {}


def _run_command(parameter: str, command: str) -> None:
    with tempfile.TemporaryFile("a+", errors="replace") as log:  # a backend in the background would hold a pipe open
        status = external_commands.run_without_terminal(command, shell=True, stdout=log, stderr=log).returncode
        log.seek(0)
        if output := log.read().strip():
            print_notice("\n".join(map(mask_text, output.splitlines())))
    if status:
        on_host = make_text_remedy(_RUN_ON_HOST.format(parameter))
        remedies = [on_host] if containerization.read_container_id() else []
        raise BadInput(f"{parameter}: the command ended with status {status}", remedy=remedies)
