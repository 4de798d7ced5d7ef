"""The targets of a load test: the nodes that `on` names, and an arm for each target."""

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from labkit._internal import names
from labkit._internal.number_formatting import join_with_and
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.crashes import find_crashed_nodes
from labkit.clusters.queries import slow_logins
from labkit.errors import BadInput, ClusterError
from labkit.kit import http_arguments
from labkit.kit.load_options import LoadTestOptions
from labkit.loadgen.generator.spec import LoadSpec, MultiHostClientSpec, Target
from labkit.loadgen.http_api.workload import ApiWorkload
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.routing.arms import Arm

NodeSelection = str | Node | Sequence[str | Node]
Targets = NodeSelection | Mapping[str, NodeSelection]

_ROLE_DESCRIPTIONS = {"primary": "the primary", "replica": "a replica", "subscriber": "a subscriber"}
_NODE_GROUPS = {"primary": names.PRIMARY_ONLY, "replicas": names.REPLICAS, "all": names.ALL_NODES}
_FOREVER_S = 1e9


@dataclass(frozen=True)
class FailoverAwarePrimaryTarget(ServingNodes):
    """The primary as a load target that follows a failover: on reconnecting, clients also try the `standbys`."""

    standbys: Sequence[Node] = ()

    def apply_routing(self, load: LoadSpec) -> LoadSpec:
        (primary,) = self.nodes
        targets = tuple(
            Target(node.name, self.build_conninfo(node), 0, (primary.name,)) for node in (primary, *self.standbys)
        )
        clients = MultiHostClientSpec(
            self.connections,
            lifetime_s=_FOREVER_S,
            target_session_attrs="primary",
            name=primary.name,
            initial_connect_timeout_s=slow_logins.LOGIN_DEADLINE_S,
        )
        return replace(load, targets=targets, clients=clients)


@dataclass(frozen=True)
class ApiTarget(ServingNodes):
    """The user's HTTP API as a load target. Its backend may query any of `nodes`."""

    url: str = ""

    @property
    def targets(self) -> tuple[Target, ...]:
        return (Target(names.API, self.url, self.connections, tuple(node.name for node in self.nodes)),)


def build_arms(
    cluster: Cluster,
    roles: Mapping[str, str | None],
    targets: Mapping[str, list[Node]],
    options: LoadTestOptions,
    *,
    follows_failover: bool,
) -> dict[Arm, ServingNodes]:
    """Return an arm for each target, with the nodes that serve it."""
    serving: dict[Arm, ServingNodes] = {}
    for name, nodes in targets.items():
        replicas = sum(roles[node.name] == "replica" for node in nodes)
        arm = Arm(name, primary=replicas < len(nodes), replicas=replicas)
        serving[arm] = ServingNodes(nodes, options.connections, options.policy)
        if follows_failover:
            standbys = [node for node in cluster._member_nodes if node not in nodes]
            serving[arm] = FailoverAwarePrimaryTarget(nodes, options.connections, standbys=standbys)
    return serving


def list_nodes_behind_backends(
    cluster: Cluster, roles: Mapping[str, str | None], arms: Collection[str]
) -> dict[str, list[Node]]:
    return {arm: [node for node in cluster._member_nodes if roles[node.name]] for arm in arms}


def build_api_targets(
    arms: Mapping[str, ApiWorkload], nodes: Mapping[str, list[Node]], connections: int
) -> dict[Arm, ServingNodes]:
    return {
        Arm(name, primary=True, replicas="all"): ApiTarget(nodes[name], connections, url=workload.origin.url)
        for name, workload in arms.items()
    }


def resolve_targets(
    cluster: Cluster, roles: Mapping[str, str | None], on: Targets, policy: names.Policy, problems: list[str]
) -> dict[str, list[Node]]:
    """Return the nodes of each target by target name, and append any errors in `on` to `problems`."""
    targets = {}
    if isinstance(on, Mapping) and not on:
        problems.append("on: the dict names no target")
    for name, selection in on.items() if isinstance(on, Mapping) else [(None, on)]:
        name_problems = http_arguments.list_arm_name_problems("on", name)
        if isinstance(on, Mapping):
            problems += name_problems
        try:
            nodes = _resolve_nodes(cluster, roles, selection)
        except BadInput as error:
            problems += [f"on: {problem}" for problem in error.problems]
        else:
            targets[_name_selection(selection, nodes, policy) if name_problems else str(name)] = nodes
    return targets


def _name_selection(selection: object, nodes: Sequence[Node], policy: names.Policy) -> str:
    """Return the arm's name for a target that the user has not named, such as `replicas` or `pg2+pg3`."""
    if isinstance(selection, str) and selection in _NODE_GROUPS:
        return names.name_arm_under_policy(_NODE_GROUPS[selection], policy)
    return "+".join(node.name for node in nodes)


def _resolve_nodes(cluster: Cluster, roles: Mapping[str, str | None], selection: object) -> list[Node]:
    """Return the running nodes that `selection` names, such as "replicas" or a list of nodes. Raises BadInput."""
    if isinstance(selection, str) and selection in _NODE_GROUPS:
        return _resolve_group(cluster, roles, selection)
    nodes = []
    for item in selection if isinstance(selection, list | tuple) and selection else [selection]:
        node = None
        with contextlib.suppress(ClusterError, BadInput):
            node = cluster.node(item) if isinstance(item, str | Node) else None
        if node is None:
            choices = ", ".join([*map(repr, _NODE_GROUPS), *(member.name for member in cluster.nodes)])
            raise BadInput(f"{item!r:.60} is not a target; use {choices}, a list of nodes, or a dict of these")
        if roles[node.name] is None:
            raise BadInput(f"{node.name} does not respond: {_describe_roles(cluster, roles)}")
        nodes.append(node)
    return list(dict.fromkeys(nodes))


def _resolve_group(cluster: Cluster, roles: Mapping[str, str | None], group: str) -> list[Node]:
    """Return the running nodes of "primary", "replicas" or "all". Raises BadInput."""
    wanted_roles = {"primary": ["primary"], "replicas": ["replica"], "all": ["primary", "replica"]}[group]
    nodes = [node for node in cluster.nodes if roles[node.name] in wanted_roles]
    if not nodes or (group == "primary" and len(nodes) > 1):
        role_summary = _describe_roles(cluster, roles)
        raise BadInput(f"{group!r} matches {len(nodes) or 'no'} running nodes: {role_summary}")
    if group != "primary":
        _refuse_crashed_nodes(cluster, roles, group, nodes)
    return nodes


def _refuse_crashed_nodes(
    cluster: Cluster, roles: Mapping[str, str | None], group: str, running: Sequence[Node]
) -> None:
    """Raise BadInput if a node of the group "replicas" or "all" has crashed, so that only `running` would serve."""
    lacks_primary = group == "all" and "primary" not in roles.values()
    if crashed := find_crashed_nodes(_list_unresponsive_members(cluster, roles), includes_primary=lacks_primary):
        first = f"cluster.node({crashed[0].name!r})"
        raise BadInput(
            f"{group!r} includes {join_with_and(node.name for node in crashed)}, which crashed (see `{first}.log()`); "
            f"call `{first}.start()`, or pass `on={[node.name for node in running]}` to load only the running nodes"
        )


def list_omitted_nodes(cluster: Cluster, roles: Mapping[str, str | None], on: Targets) -> list[str]:
    """Return the names of the unresponsive nodes, if a target is "replicas" or "all" and so leaves them out."""
    selections = on.values() if isinstance(on, Mapping) else [on]
    if not any(selection in ("replicas", "all") for selection in selections):
        return []
    return [node.name for node in _list_unresponsive_members(cluster, roles)]


def _list_unresponsive_members(cluster: Cluster, roles: Mapping[str, str | None]) -> list[Node]:
    return [node for node in cluster._member_nodes if roles[node.name] is None]


def _describe_roles(cluster: Cluster, roles: Mapping[str, str | None]) -> str:
    """Return a phrase such as "pg1 is down, pg2 is a replica"."""
    return ", ".join(
        f"{name} is {_ROLE_DESCRIPTIONS.get(role, role)}"
        if role
        else f"{name} {slow_logins.describe_unresponsive_node(cluster.node(name))}"
        for name, role in roles.items()
    )
