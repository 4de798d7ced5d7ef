"""Check the arguments of a load test, and find the nodes that are to serve it."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from typing import Any

from labkit._internal import names
from labkit._internal.wording import printable
from labkit.clusters import logins
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.sql import Role
from labkit.errors import BadInput, ClusterError
from labkit.experiments import cells
from labkit.experiments.kit.options import SCRIPT, LoadTestOptions, is_script_text
from labkit.experiments.room import check_connections
from labkit.loadgen import dataset
from labkit.loadgen.generator.spec import Clients, LoadSpec, Target
from labkit.loadgen.routing import Serving
from labkit.loadgen.routing.arms import Arm
from labkit.loadgen.workloads import READS
from labkit.results import labels
from labkit.results.schema import Seeding

Nodes = str | Node | Sequence[str | Node]
On = Nodes | Mapping[str, Nodes]

_GROUPS = {"primary": names.PRIMARY_ONLY, "replicas": names.REPLICAS, "all": names.ALL_NODES}
_LONGEST_NAME = 40
_FOREVER_S = 1e9


@dataclass(frozen=True)
class LoadRequest:
    """A load test whose arguments are valid. `seeded` describes the users table, if the workload reads it."""

    cluster: Cluster
    options: LoadTestOptions
    serving: Mapping[Arm, Serving]
    seeded: Seeding | None
    executor: Executor | None
    label: str
    note: str


@dataclass(frozen=True)
class FollowingPrimary(Serving):
    """The primary, whichever node that is: a connection that breaks tries the `standbys` too, as libpq does."""

    standbys: Sequence[Node] = ()

    def sends(self, load: LoadSpec) -> LoadSpec:
        (primary,) = self.nodes
        targets = tuple(
            Target(node.name, self.conninfo(node), 0, (primary.name,)) for node in (primary, *self.standbys)
        )
        clients = Clients(self.connections, lifetime_s=_FOREVER_S, session="primary", name=primary.name)
        return replace(load, targets=targets, clients=clients)


@logins.shared()
def check_request(
    cluster: Cluster, workload: str | os.PathLike[str], on: On, arguments: Mapping[str, Any], *, in_background: bool
) -> LoadRequest:
    """Check all arguments against each other and against the servers. Raises BadInput with every problem."""
    if not isinstance(cluster, Cluster):
        raise BadInput(f"cluster: {cluster!r:.60} is no cluster; `labkit.up()` returns one")
    given = {name: value for name, value in arguments.items() if value is not None}
    executor, label, note = given.pop("executor", None), given.pop("label", ""), given.pop("note", "")
    known = LoadTestOptions.names()
    problems = [cells.unknown(name, known) for name in given if name not in known] + labels.problems(label, note)
    values = {name: _scalar(value) for name, value in given.items() if name in known} | _workload(workload)
    roles = cluster.roles()
    targets = _targets(cluster, roles, on, problems)
    problems += _unsupported(values, targets, roles, executor, in_background=in_background)
    seeded = None
    if values["workload"] in READS and targets:
        if seeded := dataset.find(next(iter(targets.values()))[0]):
            values["users"] = max(100, seeded.spec.users)
        else:
            fills = "`labkit.seed(cluster, users=100_000)` fills it"
            problems.append(f"workload: {values['workload']} needs a current table users; {fills}")
    values |= {"provider": cluster.provider, "cluster": cluster.name, "on": ", ".join(targets)}
    values |= {"replicas": min(8, len(cluster.nodes) - 1)} | (
        {"vus": 0} if given.get("rate") and "vus" not in given else {}
    )
    try:
        options = LoadTestOptions.build(values)
    except BadInput as error:
        raise BadInput([*problems, *error.problems], subject="arguments") from None
    if problems:
        raise BadInput(problems, subject="arguments")
    if "connections" not in given and options.vus and not options.stages:
        # More would stay idle. A script that writes also connects to the primary.
        most_nodes = len(cluster.nodes) if options.own and on != "primary" else max(map(len, targets.values()))
        options = options.model_copy(update={"connections": min(options.connections, options.vus * most_nodes)})
    serving: dict[Arm, Serving] = {}
    for name, nodes in targets.items():
        replicas = sum(roles[node.name] == "replica" for node in nodes)
        arm = Arm(name, primary=replicas < len(nodes), replicas=replicas)
        serving[arm] = Serving(nodes, options.connections, options.policy)
        if in_background and on == "primary":
            standbys = [node for node in cluster.nodes if node not in nodes]
            serving[arm] = FollowingPrimary(nodes, options.connections, standbys=standbys)
    check_connections(options, serving)
    return LoadRequest(cluster, options, serving, seeded, executor, label, note)


def _scalar(value: Any) -> Any:
    """Convert a path or a numpy number, as a loop over `np.arange` gives, to a plain value."""
    return os.fspath(value) if isinstance(value, os.PathLike) else value.item() if hasattr(value, "item") else value


def _workload(workload: object) -> dict[str, Any]:
    if isinstance(workload, str) and is_script_text(workload):
        return {"workload": SCRIPT, "script": workload}
    return {"workload": _scalar(workload) or repr(workload)}


def _targets(cluster: Cluster, roles: Mapping[str, Role | None], on: On, problems: list[str]) -> dict[str, list[Node]]:
    """Return the nodes of each target by its name, and add to `problems` what is wrong with `on`."""
    targets = {}
    if isinstance(on, Mapping) and not on:
        problems.append("on: the dict names no target")
    for name, chosen in on.items() if isinstance(on, Mapping) else [(None, on)]:
        is_name = isinstance(name, str) and 0 < len(name.strip()) <= _LONGEST_NAME and printable(name, "") == name
        if isinstance(on, Mapping) and not is_name:
            problems.append(f"on: {name!r:.60} is no name for a target; use a text of 1 to {_LONGEST_NAME} characters")
        try:
            nodes = _nodes(cluster, roles, chosen)
        except BadInput as error:
            problems += [f"on: {problem}" for problem in error.problems]
        else:
            group = _GROUPS.get(chosen) if isinstance(chosen, str) else None
            targets[str(name) if is_name else group or "+".join(node.name for node in nodes)] = nodes
    return targets


def _nodes(cluster: Cluster, roles: Mapping[str, Role | None], chosen: object) -> list[Node]:
    """Resolve one target to nodes that respond. Raises BadInput."""
    state = ", ".join(
        f"{name} is {'the primary' if role == 'primary' else 'a replica' if role else 'down'}"
        for name, role in roles.items()
    )
    if isinstance(chosen, str) and chosen in _GROUPS:
        wanted = {"primary": ["primary"], "replicas": ["replica"], "all": ["primary", "replica"]}[chosen]
        nodes = [node for node in cluster.nodes if roles[node.name] in wanted]
        if not nodes or (chosen == "primary" and len(nodes) > 1):
            raise BadInput(f"{chosen!r} matches {len(nodes) or 'no'} running nodes: {state}")
        return nodes
    nodes = []
    for each in chosen if isinstance(chosen, list | tuple) and chosen else [chosen]:
        node = None
        with contextlib.suppress(ClusterError, BadInput):
            node = cluster.node(each) if isinstance(each, str | Node) else None
        if node is None:
            choices = ", ".join([*map(repr, _GROUPS), *(each.name for each in cluster.nodes)])
            raise BadInput(f"{each!r:.60} is no target; use {choices}, a list of nodes, or a dict of these")
        if roles[node.name] is None:
            raise BadInput(f"{node.name} does not respond: {state}")
        nodes.append(node)
    return list(dict.fromkeys(nodes))


def _unsupported(
    values: Mapping[str, Any],
    targets: Mapping[str, Sequence[Node]],
    roles: Mapping[str, Role | None],
    executor: object,
    *,
    in_background: bool,
) -> list[str]:
    """List the combinations of workload, targets and executor that cannot run."""
    found = []
    if executor is not None and not isinstance(executor, Executor):
        found.append(f"executor: {executor!r:.60} is no concurrent.futures.Executor; use `client.get_executor()`")
    if values["workload"] == names.INSERT:
        if replicas := {node.name for nodes in targets.values() for node in nodes if roles[node.name] == "replica"}:
            found.append(f"on: insert needs the primary, and replicas take no writes ({', '.join(sorted(replicas))})")
        if executor is not None:
            found.append("executor: insert records each key on this machine before it is sent; leave it out")
    if in_background and executor is not None:
        found.append("executor: a load on other machines cannot be stopped on request; use load_test")
    if in_background and (len(targets) > 1 or values.get("rounds", 1) != 1 or values.get("repeat_disturbed")):
        found.append("a background load has one target and one round, which is not repeated; use load_test")
    return found
