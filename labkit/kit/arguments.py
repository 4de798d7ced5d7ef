"""The arguments of a load test: their validation, and the lookup of the target nodes."""

import contextlib
import functools
import os
import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import Field

from labkit._internal import names
from labkit._internal.names import INLINE_SCRIPT_NAME, INSERT, LOAD_TEST, Policy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.queries import connection_reuse, slow_logins
from labkit.clusters.replication import subscriptions
from labkit.errors import BadInput, ClusterError
from labkit.kit import http_arguments
from labkit.kit.http_api import ApiRequest
from labkit.kit.measuring.capacity_checks import check_connection_counts, check_sampled_query_connections
from labkit.kit.measuring.live_display import validate_live
from labkit.kit.parameters import notebook_parameters
from labkit.kit.parameters.base import AUTO, param, param_with_new_default
from labkit.kit.parameters.load_parameters import (
    LOAD_TEST_POLICY,
    WorkloadOrScriptParameters,
    find_process_count_problems,
)
from labkit.kit.parameters.offered_load import OfferedLoadParameters
from labkit.kit.sample_argument import validate_sampled_queries
from labkit.loadgen import dataset
from labkit.loadgen.generator.spec import LoadSpec, MultiHostClientSpec, Target
from labkit.loadgen.http_api.workload import ApiWorkload, mask_secrets_of_requests
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.routing.arms import Arm
from labkit.loadgen.workloads import READ_WORKLOADS
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.script_files import ScriptMix, parse_variable_definitions
from labkit.loadgen.workloads.script.steps import SleepCommand
from labkit.metrics.query_probe import SampledQuery
from labkit.results import run_labels
from labkit.results.schema import SeedingStats

_NOT_OPTIONS = ("run_id", "keep_cluster", "locale", "fail_if", "script")
_SEVERAL_WORKLOADS = (
    "workload: only HTTP requests can be mixed in a list; to run two workloads at once, start one with "
    "`labkit.background_load`, and call `labkit.load_test` inside its with-block"
)
_DICT_IN_BACKGROUND = (
    "workload: a background load takes one workload, such as an HTTP request or a list of them; "
    "to compare the backends of a dict, pass it to `labkit.load_test`"
)
_FROM_ARGUMENTS = ("provider", "cluster", "replicas", "users", "workload", "on")

WorkloadArgument = str | os.PathLike[str] | ApiRequest | Sequence[ApiRequest]
WorkloadOrBackends = WorkloadArgument | Mapping[str, ApiRequest | Sequence[ApiRequest]]
NodeSelection = str | Node | Sequence[str | Node]
Targets = NodeSelection | Mapping[str, NodeSelection]

_ROLE_DESCRIPTIONS = {"primary": "the primary", "replica": "a replica", "subscriber": "a subscriber"}
_NODE_GROUPS = {"primary": names.PRIMARY_ONLY, "replicas": names.REPLICAS, "all": names.ALL_NODES}
_FOREVER_S = 1e9
_MAX_SCRIPT_NAME_LENGTH = 60
_CONNECTIONS_PER_DEFAULT_GENERATOR = 8


class LoadTestOptions(OfferedLoadParameters, WorkloadOrScriptParameters):
    """The options of a load test, which are validated like the parameters of an experiment."""

    experiment = LOAD_TEST
    builtin_workloads = (*READ_WORKLOADS, INSERT)

    workload: str = param("get-user", "a built-in workload, or the name of a script", shapes_load=False)
    script: str = Field(default="", exclude=True)
    name: str = param(
        "", "the name of a script in the results; get-user, search-users and insert keep their own", shapes_load=False
    )
    on: str = param("", "the names of the targets", shapes_load=False)
    seed: int = param(
        20230604,
        "seed of the values that the load sends; None: a random seed",
        low=0,
        high=2**31 - 1,
        shapes_load=False,
    )
    seed_is_random: bool = param(
        False, "whether labkit chose the seed, because the caller gave none", shapes_load=False
    )
    setup: str = param(
        "", 'SQL file or pgbench scale that creates tables for a script; "none" lets it write on attached servers'
    )
    warmup_s: float = param(
        0.5, "seconds of unmeasured load before the measurement", low=0, high=600, shapes_load=False
    )
    vus: int = param_with_new_default(OfferedLoadParameters, "vus", 10)
    duration_s: float = param(10.0, "measured seconds on each target", low=0.5, high=86_400, shapes_load=False)
    rounds: int = param_with_new_default(OfferedLoadParameters, "rounds", 1)
    policy: Policy = LOAD_TEST_POLICY
    repeat_disturbed: int = param_with_new_default(OfferedLoadParameters, "repeat_disturbed", 0)
    rows_per_tx: int = param(1, "rows that one transaction of the workload insert writes", low=1, high=10_000)
    payload_bytes: int = param(64, "bytes of text in each inserted row", low=0, high=1_000_000)

    @classmethod
    def list_option_names(cls) -> list[str]:
        """Return the names of the keyword options that `labkit.load_test` accepts."""
        return [name for name in cls.model_fields if name not in (*_NOT_OPTIONS, *_FROM_ARGUMENTS)]

    @functools.cached_property
    def script_mix(self) -> ScriptMix | None:
        mix = self._parse_script_text() if self.script else super().script_mix
        return replace(mix, name=self.name) if mix and self.name else mix

    def _parse_script_text(self) -> ScriptMix:
        script = parse_script(self.script, INLINE_SCRIPT_NAME, parse_variable_definitions(self.define))
        return ScriptMix(INLINE_SCRIPT_NAME, (script,), (1,), ((INLINE_SCRIPT_NAME, self.script),))

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        """Always empty: a load test names running nodes instead of arms, and `validate_load_test` checks the nodes."""
        return ()

    @property
    def interleaves_arms(self) -> bool:
        is_default = self.comparison == "auto" and (self.rounds == 1 or bool(self.turns_s))
        return self.comparison == "turns" or is_default

    def as_dict(self) -> dict[str, Any]:
        unused = (*_NOT_OPTIONS, *(() if self.workload in READ_WORKLOADS else ("users", "hit_ratio")))
        if not self.seed_is_random:
            unused += ("seed_is_random",)
        values = {name: value for name, value in super().as_dict().items() if name not in (*unused, "name")}
        return values | {"workload": self.workload_names[0]} if self.name else values

    def list_generator_limits(self) -> list[int]:
        return [1] if self.workload == INSERT else super().list_generator_limits()

    @property
    def has_users_without_pauses(self) -> bool:
        """Whether the load is a closed loop without think time, and without `\\sleep` in a script."""
        steps = [step for script in self.script_mix.scripts for step in script.steps] if self.script_mix else []
        return not (self.rate or self.think_s or any(isinstance(step, SleepCommand) for step in steps))

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.workload == INSERT and self.processes > 1:
            problems.append("processes: the workload insert logs all its keys in one process; set processes to 1")
        if self.workload != INSERT:
            given = sorted(self.model_fields_set & {"rows_per_tx", "payload_bytes"})
            problems += [f"{name}: applies only to the workload {INSERT}" for name in given]
        return problems + self._find_name_problems()

    def _find_name_problems(self) -> list[str]:
        if len(self.name) > _MAX_SCRIPT_NAME_LENGTH or not self.name.isprintable():
            return [f"name: {self.name!r:.60} is not one line of at most {_MAX_SCRIPT_NAME_LENGTH} characters"]
        if self.name == INSERT and self.workload != INSERT:
            return [f"name: {INSERT} is the name of a built-in workload; choose another"]
        return []


class HttpLoadTestOptions(LoadTestOptions):
    """The options of a load test on an HTTP API. Its connections go to the backend, not to PostgreSQL."""

    url: str = param("", "the scheme, host and port of the API, or of each arm's API")
    connections: int = param(1, "HTTP connections", low=1, high=100_000)

    @functools.cached_property
    def script_mix(self) -> None:
        return None

    def as_dict(self) -> dict[str, Any]:
        unused = ["users", *http_arguments.SQL_ONLY_OPTIONS]
        if self.on == names.API:
            unused += http_arguments.COMPARISON_OPTIONS
        return {name: value for name, value in super().as_dict().items() if name not in unused}

    def list_generator_limits(self) -> list[int]:
        return super().list_generator_limits() + ([self.connections] if "connections" in self.model_fields_set else [])

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if "connections" in self.model_fields_set:
            problems += find_process_count_problems(self.processes, connections=self.connections)
        return problems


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
    has_default_processes: bool = False
    """Whether `options.processes` is labkit's default for reads, which does not apply if a script proves to write."""
    http_workload: object = None
    """The argument from which `api_arms` are built again after a login."""

    def mask_secrets(self, log: str) -> str:
        """Mask the secrets of the HTTP requests in a server's log, which quotes the backend's failed statements."""
        return mask_secrets_of_requests(log, [each for arm in self.api_arms.values() for each in arm.requests])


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
        values, targets = _convert_to_http_options(values, api), _list_nodes_behind_backends(cluster, roles, api)
    else:
        values |= _convert_workload_to_options(workload, problems)
        targets = _resolve_targets(cluster, roles, on, problems)
    problems += _list_unsupported_combinations(values, targets, roles, executor, in_background=in_background)
    if seeded := _find_required_users(cluster, values["workload"], targets, problems):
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
    return replace(request, options=options, serving=_build_api_targets(api, targets, connections))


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
    serving = _build_arms(cluster, roles, targets, options, follows_failover=in_background and on == "primary")
    check_connection_counts(options, serving)
    query_nodes = [query.node or cluster.primary() for query in request.sampled_queries]
    check_sampled_query_connections(options, serving, query_nodes, interleaved=options.interleaves_arms)
    return replace(request, options=options, serving=serving)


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


def _find_required_users(
    cluster: Cluster, workload: str, targets: Mapping[str, list[Node]], problems: list[str]
) -> SeedingStats | None:
    """Return the seeded dataset that a built-in read workload needs, and append a problem if a target lacks it."""
    if workload not in READ_WORKLOADS or not targets:
        return None
    unseeded_replicas = _explain_unseeded_replicas(cluster, targets)
    problems += unseeded_replicas
    first = next(iter(targets.values()))[0]
    seeded = _find_seeded_users(cluster, first)
    if not seeded and not unseeded_replicas:
        hint = "`labkit.seed(cluster, users=100_000)` fills it"
        if first.is_standalone:
            hint += f" on the primary, and {first.name} needs a copy of it, such as from a subscription"
        problems.append(f"workload: {workload} needs an up-to-date users table with its generated rows; {hint}")
    return seeded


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


def _build_arms(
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


def _convert_to_http_options(values: Mapping[str, Any], arms: Mapping[str, ApiWorkload]) -> dict[str, Any]:
    applicable = {name: value for name, value in values.items() if name not in http_arguments.SQL_ONLY_OPTIONS}
    return applicable | {"workload": names.API, "url": ", ".join(workload.origin.url for workload in arms.values())}


def _list_nodes_behind_backends(
    cluster: Cluster, roles: Mapping[str, str | None], arms: Collection[str]
) -> dict[str, list[Node]]:
    return {arm: [node for node in cluster._member_nodes if roles[node.name]] for arm in arms}


def _build_api_targets(
    arms: Mapping[str, ApiWorkload], nodes: Mapping[str, list[Node]], connections: int
) -> dict[Arm, ServingNodes]:
    return {
        Arm(name, primary=True, replicas="all"): ApiTarget(nodes[name], connections, url=workload.origin.url)
        for name, workload in arms.items()
    }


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


def _find_seeded_users(cluster: Cluster, node: Node) -> SeedingStats | None:
    """Return the seeded dataset on `node`. A subscriber's copy of the users table counts as the primary's dataset."""
    if (seeded := dataset.find_seeded_users(node)) or not node.is_standalone:
        return seeded
    with node.session() as connection:
        has_table = connection.execute("SELECT to_regclass('users')").fetchone() != (None,)
    return dataset.find_seeded_users(cluster.primary()) if has_table else None


def _explain_unseeded_replicas(cluster: Cluster, targets: Mapping[str, Sequence[Node]]) -> list[str]:
    """Return a problem for each target replica that lacks the primary's users table because its replay is held back."""
    nodes = {node.name: node for target_nodes in targets.values() for node in target_nodes}
    return [
        f"on: {name} has not replayed the seeding of the users table. {cause}"
        for name, cause in cluster._find_paused_or_delayed_replicas(nodes.values()).items()
        if (on_primary := dataset.find_seeded_users(cluster.primary()))
        and getattr(dataset.find_seeded_users(nodes[name]), "spec", None) != on_primary.spec
    ]


def _resolve_targets(
    cluster: Cluster, roles: Mapping[str, str | None], on: Targets, problems: list[str]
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
            group = _NODE_GROUPS.get(selection) if isinstance(selection, str) else None
            targets[str(name) if not name_problems else group or "+".join(node.name for node in nodes)] = nodes
    return targets


def _resolve_nodes(cluster: Cluster, roles: Mapping[str, str | None], selection: object) -> list[Node]:
    """Return the running nodes that `selection` names, such as "replicas" or a list of nodes. Raises BadInput."""
    if isinstance(selection, str) and selection in _NODE_GROUPS:
        wanted_roles = {"primary": ["primary"], "replicas": ["replica"], "all": ["primary", "replica"]}[selection]
        nodes = [node for node in cluster.nodes if roles[node.name] in wanted_roles]
        if not nodes or (selection == "primary" and len(nodes) > 1):
            role_summary = _describe_roles(cluster, roles)
            raise BadInput(f"{selection!r} matches {len(nodes) or 'no'} running nodes: {role_summary}")
        return nodes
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


def _describe_roles(cluster: Cluster, roles: Mapping[str, str | None]) -> str:
    """Return a phrase such as "pg1 is down, pg2 is a replica"."""
    return ", ".join(
        f"{name} is {_ROLE_DESCRIPTIONS.get(role, role)}"
        if role
        else f"{name} {slow_logins.describe_unresponsive_node(cluster.node(name))}"
        for name, role in roles.items()
    )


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
