"""Commands that change the primary: `failover`, `switchover` and `rejoin`."""

import contextlib
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import click

from labkit._internal.number_formatting import format_quantity
from labkit._internal.remedies import DEFAULT_PROVIDER, make_text_remedy
from labkit.cli import error_text, manager_status
from labkit.cli.cluster_options import add_cluster_options, cluster_name_option, reserve_existing_cluster
from labkit.cli.options import as_json_option, print_result
from labkit.clusters import sql
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.operations import Operation
from labkit.clusters.replication import sync_replication
from labkit.course.exercises.live_cluster.exercise import reject_exercise_cluster
from labkit.errors import BadInput, ClusterError
from labkit.failover import FailoverSteps, Policy, cascades, progress_journal, rejoining
from labkit.managers.managed_cluster import ManagedCluster
from labkit.results.event_types import build_event


@click.command("failover")
@add_cluster_options
@click.option("--old", default=None, help="The primary that failed.  [default: the only unresponsive node]")
@click.option(
    "--max-lag-bytes",
    default=Policy.max_lag_bytes,
    show_default=True,
    type=click.IntRange(min=0),
    help="Do not promote a replica that lags by more than this many bytes.",
)
@click.option("--accept-data-loss", is_flag=True, help="Promote even if committed rows may be lost.")
@as_json_option
def failover_command(
    name: str, provider_name: str, old: str | None, max_lag_bytes: int, accept_data_loss: bool, as_json: bool
) -> None:
    """Promote the best replica of a cluster whose primary is unresponsive, and point the other replicas at it.

    If rows could be lost, the command explains why and promotes nothing. Run it again to finish an interrupted
    failover.
    """
    with reserve_existing_cluster(name, provider_name) as cluster:
        if isinstance(cluster, ManagedCluster):
            raise cluster.build_role_change_error(Operation.FAILOVER)
        reject_exercise_cluster(cluster)
        _run_failover(cluster, old, Policy(max_lag_bytes, accept_data_loss), as_json)


def _run_failover(cluster: Cluster, old: str | None, policy: Policy, as_json: bool) -> None:
    elapsed_ms: dict[str, object] = {}

    def report_step_duration(kind: str, **details: object) -> None:
        if "took_ms" not in details:
            return
        elapsed_ms[kind] = details["took_ms"]
        if not as_json:
            _print_step(kind, details)

    with contextlib.closing(FailoverSteps(cluster, old or None, policy, log=report_step_duration, quiet=True)) as steps:
        old_primary = steps.old
        if steps.is_old_primary_serving_again():
            steps.abort()
            _print_aborted_failover(cluster, old_primary, as_json)
            return
        new_primary = steps.run()
    lost_slots = steps.warn_about_logical_replication()
    if as_json:
        content = {"primary": new_primary.name, "given_up": False, "old": old_primary.name, "took_ms": elapsed_ms}
        print_result(as_json, content | _build_json_outcome(steps, lost_slots))
    else:
        _print_outcome(cluster, steps, old_primary, new_primary)


def _print_step(kind: str, details: Mapping[str, object]) -> None:
    """Print a finished step of the failover, with its duration."""
    lines = build_event(kind, **details).describe().splitlines()
    click.echo(f"{kind:<10} {float(str(details['took_ms'])):7.0f} ms   {lines[0]}")
    for line in lines[1:]:
        click.echo(f"{'':<24}{line}")


def _print_aborted_failover(cluster: Cluster, primary: Node, as_json: bool) -> None:
    unresponsive = [name for name, role in cluster.roles().items() if role is None]
    followers = "the replicas that respond" if unresponsive else "its replicas"
    messages = [f"{primary.name} responds as primary again: the failover is aborted, {followers} follow it"]
    for name in unresponsive:
        hint = _format_rejoin_hint(cluster, name)
        messages.append(f"{name} does not respond, and commits that need it wait; {hint}")
    aborted = {"primary": primary.name, "given_up": True, "unresponsive": unresponsive}
    print_result(as_json, aborted, *messages, indent=None)


def _build_json_outcome(steps: FailoverSteps, lost_slots: list[str]) -> dict[str, object]:
    """Return the decision and the losses of a finished failover as JSON values."""
    decision, outcome = steps.decision, steps.outcome
    assert decision is not None
    assert outcome is not None
    return {
        "decision": [standing.as_json() for standing in decision.tabulate_candidates()],
        "choices": decision.choices,
        "overridden": decision.refusals,
        "left_behind": _describe_nodes_left_behind(steps),
        "lost": decision.loss and decision.loss.as_json(),
        "lost_commits": outcome.lost_commits,
        "lost_is_upper_bound": outcome.is_upper_bound,
        "unreplicated_commits": outcome.unreplicated_commits,
        "unproven": decision.unproven or None,
        "unconfirmed": decision.unconfirmed and decision.unconfirmed.as_json(),
        "unresponsive": [survivor.name for survivor in decision.survivors if not survivor.answers],
        "lost_logical_slots": lost_slots,
        "weakened": steps.weakened or None,
    }


def _print_outcome(cluster: Cluster, steps: FailoverSteps, old: Node, new: Node) -> None:
    """Print the nodes that do not follow the new primary, the losses, the warnings, and how to rejoin the old one."""
    decision, outcome = steps.decision, steps.outcome
    assert decision is not None
    assert outcome is not None
    for survivor in decision.survivors:
        if not survivor.answers:
            click.echo(f"{survivor.name} does not respond; {_format_rejoin_hint(cluster, survivor.name)}")
    for node, reason in _describe_nodes_left_behind(steps).items():
        click.echo(f"{node} does not follow {new.name}: {reason}")
    if decision.loss:
        click.echo(f"lost: {decision.loss}; only {decision.loss.node or old.name} has them, until it rejoins")
    elif outcome.loss_message:
        click.echo(outcome.loss_message)
    for warning in filter(None, (*outcome.warnings, steps.weakened)):
        click.echo(warning)
    rejoin_remedy = cluster._make_remedy("rejoin", f"makes {old.name} its replica", node=old.name)
    click.echo(f"{new.name} is the primary; {error_text.format_remedies([rejoin_remedy])}")


def _describe_nodes_left_behind(steps: FailoverSteps) -> dict[str, str]:
    """Return node name -> why it does not follow the new primary, and the remedy."""
    return {
        node: f"{error.reason}; {error_text.format_remedies(error.remedies)}"
        for node, error in steps.left_behind.items()
    }


def _format_rejoin_hint(cluster: Cluster, node: str) -> str:
    return error_text.format_remedies([cluster._make_remedy("rejoin", "brings it back", node=node)])


@click.command("switchover")
@click.option("--to", default="", metavar="NODE", help="The next primary.  [default: the manager chooses]")
@click.option(
    "--deadline", "deadline_s", default=60.0, show_default=True, type=click.FloatRange(1), help="Seconds to wait."
)
@cluster_name_option
@as_json_option
def switchover_command(to: str, deadline_s: float, name: str, as_json: bool) -> None:
    """Have a cluster's manager make another node the primary. All nodes must be running."""
    with reserve_existing_cluster(name, DEFAULT_PROVIDER) as reserved_cluster:
        cluster = manager_status.require_managed_cluster(reserved_cluster, name)
        began = time.monotonic()
        old, new = cluster.leader(), cluster.switchover(to, deadline_s).name
        elapsed_s = time.monotonic() - began
    message = f"{new} is the primary, in place of {old}; {cluster.title} took {elapsed_s:.1f} s"
    content = {"primary": new, "old": old, "manager": cluster.manager, "took_s": round(elapsed_s, 3)}
    print_result(as_json, content, message, indent=None)


@click.command("rejoin")
@click.argument("node")
@click.option(
    "--keep",
    type=click.Path(path_type=Path, resolve_path=True),
    metavar="DIR",
    help="First copy NODE's data to DIR, a new folder.",
)
@add_cluster_options
@as_json_option
def rejoin_command(node: str, keep: Path | None, name: str, provider_name: str, as_json: bool) -> None:
    """Make NODE, an old primary, a replica of the new one.

    This uses pg_rewind, or a base backup if that fails. Commits that only NODE has are discarded; the command prints
    how many. If the cluster has a manager, the manager does the work.
    """
    with reserve_existing_cluster(name, provider_name) as cluster:
        if isinstance(cluster, ManagedCluster):
            if keep is not None:
                raise BadInput(f"--keep: {cluster.title} rejoins its nodes itself, and cannot save their data first")
            _rejoin_through_manager(cluster, node, as_json)
            return
        cluster._check_may_be_changed(Operation.REJOIN)
        reject_exercise_cluster(cluster)
        old = cluster.node(node)
        roles = cluster.roles()
        if roles.get(node) == "primary" and list(roles.values()).count("primary") == 1:
            raise BadInput(f"{node} is the primary", remedy=make_text_remedy("specify the former primary"))
        with progress_journal.hold_failover_lock(cluster):
            _rejoin_without_manager(cluster, old, rejoining.find_source_primary(cluster, old), keep, as_json)


def _rejoin_through_manager(cluster: ManagedCluster, node: str, as_json: bool) -> None:
    if cluster.node(node).name == cluster.leader():
        raise BadInput(
            f"{cluster.title} reports {node} as primary", remedy=make_text_remedy("specify the former primary")
        )
    if agent := cluster.agents.get(node):
        agent.resume()
        if not agent.running():
            cluster.start_agent(node)
    cluster.rejoin(node)
    cluster.wait_healthy()
    primary = cluster.leader()
    message = f"{node} is a replica of {primary}, managed by {cluster.title}"
    print_result(as_json, {"node": node, "primary": primary, "manager": cluster.manager}, message, indent=None)


def _is_following(old: Node, upstream: Node, source: sql.Connection) -> bool:
    with contextlib.suppress(ClusterError), old._own_session() as connection:  # usually the old primary is down
        old._wait_following(upstream, connection, 1.0, source)
        return True
    return False


def confirm_discarding_commits(old: Node, new: Node, commits: int | None, keep: Path | None = None) -> None:
    """Warn about the commits that will be discarded, and ask for confirmation on a terminal. Raises click.Abort."""
    effect = "may discard commits" if commits is None else f"discards {format_quantity(commits, 'commit')}"
    copy_note = f"; a copy of its data stays in {keep}" if keep else ""
    click.echo(f"{old.name}: this {effect} that {new.name} never had{copy_note}", err=True)
    if keep is None and sys.stdin.isatty():
        click.confirm(f"Continue? `labkit rejoin {old.name} --keep DIR` keeps a copy of its data", abort=True, err=True)


def _rejoin_without_manager(cluster: Cluster, old: Node, new: Node, keep: Path | None, as_json: bool) -> None:
    node = old.name
    with new._own_session() as connection:
        before = sync_replication.read_sync_setting(connection)
    upstream = cascades.find_healthy_upstream(cluster, old, new) or new
    with upstream._own_session() as connection:
        is_resumed = progress_journal.read_rejoin_state(cluster, node).begun
        if not is_resumed and _is_following(old, upstream, connection):
            remedy = cluster._make_remedy("rebuild", "rebuilds it anyway", node=node)
            raise BadInput(f"{node} follows {upstream.name} already", remedy=remedy)
    sync_setting = rejoining.read_sync_setting_before_failover(cluster, old, new)
    discarded = rejoining.count_discarded_commits(cluster, old, new)
    if discarded != 0:
        confirm_discarding_commits(old, new, discarded, keep)
    method = rejoining.rejoin(cluster, old, new, sync_setting, keep=keep)
    with new._own_session() as connection:
        after = sync_replication.read_sync_setting(connection)
    content = {"node": node, "primary": new.name, "how": method, "mode": str(after), "level": after.level}
    restored = f" as before the failover (it was {before}, {before.level})" if before != after else ""
    message = f"{node} is a replica of {new.name} ({method}); replication is {after}, {after.level}{restored}"
    print_result(as_json, content | {"discarded_commits": discarded, "kept": str(keep) if keep else None}, message)
