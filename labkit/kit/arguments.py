"""The validation of a load test's arguments, against each other and against the servers."""

import os
import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from typing import Any

from labkit._internal import names
from labkit._internal.names import INLINE_SCRIPT_NAME
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import connection_reuse, slow_logins
from labkit.clusters.replication import subscriptions
from labkit.errors import BadInput
from labkit.kit import http_arguments
from labkit.kit.http_api import ApiRequest
from labkit.kit.load_options import HttpLoadTestOptions, LoadTestOptions
from labkit.kit.load_targets import (
    Targets,
    build_api_targets,
    build_arms,
    list_nodes_behind_backends,
    list_omitted_nodes,
    resolve_targets,
)
from labkit.kit.measuring.capacity_checks import check_connection_counts, check_sampled_query_connections
from labkit.kit.measuring.live_display import validate_live
from labkit.kit.parameters import notebook_parameters
from labkit.kit.parameters.base import AUTO
from labkit.kit.required_users import find_required_users
from labkit.kit.sample_argument import validate_sampled_queries
from labkit.loadgen.http_api.workload import ApiWorkload, mask_secrets_of_requests
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.routing.arms import Arm
from labkit.metrics.query_probe import SampledQuery
from labkit.results import run_labels
from labkit.results.schema import SeedingStats

_SEVERAL_WORKLOADS = (
    "workload: only HTTP requests can be mixed in a list; to run two workloads at once, start one with "
    "`labkit.background_load`, and call `labkit.load_test` inside its with-block"
)
_DICT_IN_BACKGROUND = (
    "workload: a background load takes one workload, such as an HTTP request or a list of them; "
    "to compare the backends of a dict, pass it to `labkit.load_test`"
)

WorkloadArgument = str | os.PathLike[str] | ApiRequest | Sequence[ApiRequest]
WorkloadOrBackends = WorkloadArgument | Mapping[str, ApiRequest | Sequence[ApiRequest]]
_CONNECTIONS_PER_DEFAULT_GENERATOR = 8


def is_script_text(workload: str) -> bool:
    """Return whether a workload is the text of a script, rather than a name, a path or a list of paths."""
    looks_like_text = re.match(r"\s*(\\|--|/\*|\(|[A-Za-z]+[\s(;])", workload) is not None
    looks_like_path = re.search(r"\.sql(@\d+)?\s*$", workload) is not None or os.path.lexists(workload)
    return "\n" in workload.strip() or (looks_like_text and not looks_like_path)


@dataclass(frozen=True)
class ValidatedLoadTest:
    """The validated arguments of a load test. `seeded` describes the users table, if the workload reads it."""

    cluster: Cluster
    options: LoadTestOptions
    serving: Mapping[Arm, ServingNodes]
    seeded: SeedingStats | None
    executor: Executor | None
    label: str
    note: str
    api_arms: Mapping[str, ApiWorkload] = field(default_factory=dict)
    sampled_queries: Sequence[SampledQuery] = ()
    live: bool = True
    unresponsive_nodes: Collection[str] = ()
    omitted_nodes: Sequence[str] = ()
    """The unresponsive nodes that the target "replicas" or "all" leaves out."""
    has_default_processes: bool = False
    """Whether `options.processes` is labkit's default for reads, which does not apply if a script proves to write."""
    http_workload: object = None
    """The argument from which `api_arms` are built again after a login."""

    def mask_secrets(self, log: str) -> str:
        """Mask the secrets of the HTTP requests in a server's log, which quotes the backend's failed statements."""
        return mask_secrets_of_requests(log, [each for arm in self.api_arms.values() for each in arm.requests])


def validate_load_test(
    cluster: Cluster,
    workload: WorkloadOrBackends,
    on: Targets,
    arguments: Mapping[str, Any],
    *,
    in_background: bool,
) -> ValidatedLoadTest:
    """Check all arguments against each other and against the servers. Raises BadInput with every problem."""
    if not isinstance(cluster, Cluster):
        raise BadInput(f"cluster: {cluster!r:.60} is not a cluster; `labkit.up()` returns one")
    if in_background and isinstance(workload, Mapping):
        raise BadInput(_DICT_IN_BACKGROUND)
    with connection_reuse.reuse_connections(), slow_logins.wait_for_slow_logins(cluster):
        roles = {**cluster.roles(), **subscriptions.query_kinds(cluster.nodes)}
        request = _validate_arguments(cluster, roles, workload, on, arguments, in_background=in_background)
    return replace(request, unresponsive_nodes=[name for name, role in roles.items() if role is None])


def _validate_arguments(
    cluster: Cluster,
    roles: Mapping[str, str | None],
    workload: WorkloadOrBackends,
    on: Targets,
    arguments: Mapping[str, Any],
    *,
    in_background: bool,
) -> ValidatedLoadTest:
    given = {name: value for name, value in arguments.items() if value is not None}
    executor, label, note = given.pop("executor", None), given.pop("label", ""), given.pop("note", "")
    sample, live = given.pop("sample", None), given.pop("live", True)
    problems: list[str] = []
    values = _select_known_options(given, problems)
    problems += run_labels.validate_label_and_note(label, note) + validate_live(live)
    queries = validate_sampled_queries(cluster, sample, problems)
    api = http_arguments.build_api_arms(workload)
    if api:
        problems += http_arguments.list_http_problems(api, on, given, executor)
        values, targets = _convert_to_http_options(values, api), list_nodes_behind_backends(cluster, roles, api)
    else:
        values |= _convert_workload_to_options(workload, problems)
        targets = resolve_targets(cluster, roles, on, _select_policy(values), problems)
    problems += _list_unsupported_combinations(values, targets, roles, executor, in_background=in_background)
    if seeded := find_required_users(cluster, values["workload"], targets, problems):
        values["users"] = max(100, seeded.spec.users)
    values |= _derive_options(cluster, targets, given)
    has_default_processes = not ("processes" in given or api or in_background)
    if has_default_processes:
        values["processes"] = AUTO
    options = _build_options(HttpLoadTestOptions if api else LoadTestOptions, values, executor, problems)
    request = ValidatedLoadTest(cluster, options, {}, seeded, executor, label, note, api, queries, live)
    if api:
        return _complete_http_load(replace(request, http_workload=workload), targets, given)
    request = replace(request, has_default_processes=has_default_processes)
    return _complete_sql_load(request, roles, on, targets, given, in_background=in_background)


def _complete_http_load(
    request: ValidatedLoadTest, targets: Mapping[str, list[Node]], given: Mapping[str, Any]
) -> ValidatedLoadTest:
    """Add the workload's name, the default connections and warm-up, and an arm for each backend."""
    options, api = request.options, request.api_arms
    connections = options.connections if "connections" in given else http_arguments.choose_connection_count(options)
    options = options.model_copy(update={"workload": next(iter(api.values())).name, "connections": connections})
    if "warmup_s" not in given:
        options = options.model_copy(update={"warmup_s": http_arguments.choose_warmup_s(options, api)})
    return replace(request, options=options, serving=build_api_targets(api, targets, connections))


def _complete_sql_load(
    request: ValidatedLoadTest,
    roles: Mapping[str, str | None],
    on: Targets,
    targets: Mapping[str, list[Node]],
    given: Mapping[str, Any],
    *,
    in_background: bool,
) -> ValidatedLoadTest:
    """Fit the connections and generators, add an arm for each target, and check the nodes' max_connections."""
    cluster = request.cluster
    options = _fit_connections(cluster, request.options, on, targets, is_default="connections" not in given)
    if request.has_default_processes:
        options = _limit_default_generators(options)
    serving = build_arms(cluster, roles, targets, options, follows_failover=in_background and on == "primary")
    check_connection_counts(options, serving)
    query_nodes = [query.node or cluster.primary() for query in request.sampled_queries]
    check_sampled_query_connections(options, serving, query_nodes, interleaved=options.interleaves_arms)
    return replace(request, options=options, serving=serving, omitted_nodes=list_omitted_nodes(cluster, roles, on))


def _build_options(
    kind: type[LoadTestOptions], values: Mapping[str, Any], executor: Executor | None, problems: Sequence[str]
) -> LoadTestOptions:
    """Build the options from `values`. Raises BadInput with their problems and the earlier `problems`, if any."""
    try:
        options = kind.build(values).adapt_to_executor(executor)
    except BadInput as error:
        raise BadInput([*problems, *error.problems], subject="arguments") from None
    if problems:
        raise BadInput(problems, subject="arguments")
    return options


def _select_known_options(given: Mapping[str, Any], problems: list[str]) -> dict[str, Any]:
    """Return the given options as plain values, and append a problem for each unknown name."""
    known = LoadTestOptions.list_option_names()
    problems += [
        notebook_parameters.describe_unknown_parameter(name, [*known, "sample", "live"])
        for name in given
        if name not in known
    ]
    return {name: _convert_to_plain_value(value) for name, value in given.items() if name in known}


def _select_policy(values: Mapping[str, Any]) -> names.Policy:
    """Return the given policy, or the default. `_build_options` validates it."""
    policy: names.Policy = values.get("policy", LoadTestOptions.model_fields["policy"].default)
    return policy


def _derive_options(cluster: Cluster, targets: Mapping[str, list[Node]], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that follow from the cluster, the targets, and the options that the caller has omitted."""
    values: dict[str, Any] = {"provider": cluster.provider, "cluster": cluster.name, "on": ", ".join(targets)}
    values["replicas"] = min(8, len(cluster._member_nodes) - 1)
    if given.get("rate") and "vus" not in given:
        values["vus"] = 0
    if "seed" not in given:
        values |= {"seed": choose_random_seed(), "seed_is_random": True}
    return values


def _fit_connections(
    cluster: Cluster, options: LoadTestOptions, on: Targets, targets: Mapping[str, list[Node]], *, is_default: bool
) -> LoadTestOptions:
    """Fit the default number of connections to the users, and the automatic number of generators to the connections."""
    # For a pgbench script, count all nodes: a script that writes connects to the primary as well as to its target.
    max_nodes = len(cluster.nodes) if options.script_mix and on != "primary" else max(map(len, targets.values()))
    if is_default and options.vus and not options.stages:
        # Limit the default to one connection per virtual user and node, because more would stay idle.
        options = options.model_copy(update={"connections": min(options.connections, options.vus * max_nodes)})
    return options.limit_automatic_generators(options.connections // max_nodes)


def _limit_default_generators(options: LoadTestOptions) -> LoadTestOptions:
    """Allow one generator for every 8 connections that the users can keep busy, and only one if the load is paced."""
    if not options.has_users_without_pauses:
        return options.limit_automatic_generators(1)
    busy_connections = min(options.vus, options.connections)
    return options.limit_automatic_generators(busy_connections // _CONNECTIONS_PER_DEFAULT_GENERATOR)


def _convert_to_http_options(values: Mapping[str, Any], arms: Mapping[str, ApiWorkload]) -> dict[str, Any]:
    applicable = {name: value for name, value in values.items() if name not in http_arguments.SQL_ONLY_OPTIONS}
    return applicable | {"workload": names.API, "url": ", ".join(workload.origin.url for workload in arms.values())}


def choose_random_seed() -> int:
    """Return a new seed, so that a load neither reads the rows that the last one cached nor repeats its keys."""
    return secrets.randbelow(2**31)  # independent of the caller's `random.seed`


def _convert_to_plain_value(value: Any) -> Any:
    """Convert a path or a numpy number, such as an element of `np.arange`, to a plain Python value."""
    return os.fspath(value) if isinstance(value, os.PathLike) else value.item() if hasattr(value, "item") else value


def _convert_workload_to_options(workload: object, problems: list[str]) -> dict[str, Any]:
    if isinstance(workload, Collection) and not isinstance(workload, str):
        problems.append(_SEVERAL_WORKLOADS)
        workload = "SELECT 1"  # stands in, so that the other arguments are checked too
    if isinstance(workload, str) and is_script_text(workload):
        return {"workload": INLINE_SCRIPT_NAME, "script": workload}
    value = _convert_to_plain_value(workload)
    return {"workload": value if value and isinstance(value, str) else repr(workload)}


def _list_unsupported_combinations(
    values: Mapping[str, Any],
    targets: Mapping[str, Sequence[Node]],
    roles: Mapping[str, str | None],
    executor: object,
    *,
    in_background: bool,
) -> list[str]:
    """List the combinations of workload, targets and executor that cannot run."""
    problems = []
    if executor is not None and not isinstance(executor, Executor):
        problems.append(f"executor: {executor!r:.60} is not a concurrent.futures.Executor; use `client.get_executor()`")
    if values["workload"] == names.INSERT:
        if replicas := {node.name for nodes in targets.values() for node in nodes if roles[node.name] == "replica"}:
            problems.append(
                f"on: insert needs the primary, and replicas take no writes ({', '.join(sorted(replicas))})"
            )
        written = {node for nodes in targets.values() for node in nodes}
        if len(written) > 1 and any(node.is_standalone for node in written):
            problems.append("on: insert writes to one server, so a standalone node must be its only target")
        if executor is not None:
            problems.append("executor: insert records each key on this machine before it is sent; omit executor")
    if in_background and executor is not None:
        problems.append("executor: a load on other machines cannot be stopped on request; use load_test")
    if in_background and (len(targets) > 1 or values.get("rounds", 1) != 1 or values.get("repeat_disturbed")):
        problems.append("a background load has one target and one round, which is not repeated; use load_test")
    return problems
