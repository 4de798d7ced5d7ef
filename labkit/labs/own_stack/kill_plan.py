"""Whether lab 4 may kill the primary in a replication mode, and how it recovers afterwards."""

import contextlib
from collections.abc import Mapping
from typing import Any

from labkit._internal.names import FailIf
from labkit._internal.notebook_context import is_interactive_notebook
from labkit._internal.notices import print_notice
from labkit._internal.remedies import make_text_remedy
from labkit.analysis import run_answers
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.compose import checks, managers
from labkit.clusters.providers.compose.cluster import ComposeCluster
from labkit.clusters.providers.compose.project import find_mount
from labkit.clusters.providers.compose.replication import get_control
from labkit.clusters.replication import topology
from labkit.errors import BadInput, ClusterError, Declined, LabkitError, RunNotFound
from labkit.kit.backend import failed_requests, waiting
from labkit.kit.backend.discovery.trial_commits import TrialCommits
from labkit.kit.http_api import ApiRequest
from labkit.labs.own_stack.loss_report import find_leading_audit
from labkit.labs.own_stack.read_comparison import compare_reads
from labkit.labs.own_stack.step_runs import KILL_MODES, Reads, RunsByName, get_primary_name, get_start
from labkit.results.store import Run

_STORED_RESULTS = (
    "The lab keeps the result of {mode}. To kill the primary again, first call "
    "`stack.undo_failover(discard_writes=True)`, which discards the writes since the failover."
)
_FIRST_HAS_FINISHED = "The first experiment has finished, so the lab keeps its result, and goes on with the second."
_RESTART_BACKEND = make_text_remedy(
    "if a kill has ended the backend, or if a registration or login reads from a replica, start the backend with its "
    "reads on the primary, by hand or with move_reads_back, and run this cell again"
)


def list_modes(mode: str) -> list[str]:
    """Return the loss experiments that the lab's parameter `mode` asks for."""
    return ["async", "ANY 1"] if mode == "both" else [mode]


def check_loads(runs: Reads, fail_if: FailIf, *, allow_overload: bool) -> None:
    """Raise unless the read loads are finished and usable, because repeating them after a kill needs an undo."""
    try:
        compared = compare_reads(runs).runs
    except RunNotFound as error:
        remedy = make_text_remedy("run their cell, and then this one")
        raise Declined(f"the lab stops before the kill, because {error.reason}", remedy=remedy) from None
    for run in compared.values():
        failed_requests.check_requests(run)
    if is_interactive_notebook() and not allow_overload and (overload := failed_requests.find_overload(compared)):
        raise overload.to_error("the lab stops before the kill, because ")
    for run in compared.values():
        run_answers.verdicts(run, fail_if)


def explain_finished(stack: Cluster, mode: str, runs: Reads, kills: RunsByName, p: Mapping[str, Any]) -> str:
    """Say why an experiment is not repeated; "" if it is. The second fails alone if a kill ends the backend."""
    last_mode = list_modes(p["mode"])[-1]
    last = _find_audited(kills, last_mode, after=runs["after"][-1])
    if last and not stack.roles().get(get_primary_name(last)):
        return _STORED_RESULTS.format(mode=mode)
    first = _find_audited(kills, mode, after=last or runs["after"][-1])
    if mode != last_mode and first and p["writers"] in (None, first.parameters["vus"]):
        return _FIRST_HAS_FINISHED
    return ""


def _find_audited(kills: RunsByName, mode: str, after: Run) -> Run | None:
    run = kills.get(mode)
    return run if run and get_start(run) > get_start(after) and find_leading_audit(run) else None


def plan_kill(stack: ComposeCluster, mode: str, p: Mapping[str, Any], *, is_example: bool) -> dict[str, Any]:
    """Return the nodes of an experiment and its ending; nothing if the next one would then lack its primary."""
    if mode not in KILL_MODES:  # The variable may have been edited since its check.
        raise BadInput(f"mode: {mode!r} is not one of {', '.join(map(repr, ('both', *KILL_MODES)))}")
    is_last = mode == list_modes(p["mode"])[-1]
    if not (is_last or _can_restart_primary(stack)):
        print_notice(f'This primary cannot return after a kill, so run mode = "{mode}" separately.')
        return {}
    has_consent = p["allow_undo"] == 1  # The variable may have been edited since its check, and "False" is true.
    may_undo = (is_example or has_consent) and _can_undo(stack)
    return {
        "primary": stack.primary(),
        "replicas": [] if mode == "keep" else order_replicas(stack),
        "promote": may_undo or is_last,
        "undo": may_undo and not (is_last and is_example),  # the next execution starts the example afresh
    }


def order_replicas(stack: Cluster) -> list[Node]:
    """Return the replicas, each before its upstream, so that a quorum can commit until the last is disconnected."""
    upstreams = topology.read_upstreams(stack.nodes)
    return sorted(stack.replicas(), key=lambda replica: -len(topology.list_upstream_chain(replica, upstreams)))


def _can_undo(stack: ComposeCluster) -> bool:
    if managers.find_manager(stack.nodes):
        return False
    return not any(any(checks.find_storage_problems(get_control(node))) for node in stack.nodes)


def _can_restart_primary(stack: ComposeCluster) -> bool:
    control = get_control(stack.primary())
    mount = find_mount(control.container(), control.data_directory_path)
    try:
        control.check_may_restart()
    except ClusterError:
        return False
    return not managers.find_manager(stack.nodes) and (mount is None or mount["Type"] != "tmpfs")


def wait_for_registration(primary: Node, register: ApiRequest, mode: str) -> None:
    """Wait until the backend registers users. Raises BadInput, at once if a commit waits for a missing replica."""
    trials = TrialCommits(primary)
    if trials.lacks_replicas:
        if mode != "keep":  # The experiment replaces the setting with which commits would wait.
            return
        with contextlib.suppress(LabkitError):  # The wait below explains any other failure.
            trials.send(register.send)
        trials.check()
    try:
        waiting.wait_for_backend([register])
    except BadInput as error:
        error.remedies += (_RESTART_BACKEND,)
        raise
