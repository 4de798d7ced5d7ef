"""Preparation of the user's pgbench scripts: table setup, validation on the servers, and safety settings."""

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from labkit._internal.names import INSERT, REGISTER_TABLE
from labkit._internal.notices import print_notice
from labkit._internal.progress import show_step_in_notebook
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node, query_role_or_none
from labkit.clusters.providers.provider_metadata import COMPOSE, PROVIDER_DECLARATIONS
from labkit.clusters.queries import table_ownership
from labkit.clusters.replication import stall_diagnosis
from labkit.errors import BadInput, ClusterError
from labkit.kit import up_down
from labkit.kit.measuring.capacity_checks import (
    check_connection_counts,
    check_session_connection_limit,
    resolve_nodes_per_arm,
)
from labkit.kit.parameters.load_parameters import ReadLoadParameters, ScriptParameters, WorkloadOrScriptParameters
from labkit.kit.parameters.server_parameters import ClusterParameters
from labkit.loadgen.dataset import DatasetSpec, pgbench
from labkit.loadgen.generator import server_limits
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing import ServingNodes
from labkit.loadgen.routing.arms import Arm
from labkit.loadgen.workloads.script import validation
from labkit.loadgen.workloads.script.builtin_scripts import PGBENCH_BUILTIN_SCRIPTS
from labkit.loadgen.workloads.script.script_files import parse_variable_definitions, read_setup_file
from labkit.loadgen.workloads.script.setup_runner import mark_pages_all_visible, run_setup
from labkit.loadgen.workloads.script.steps import Script, ValuesFromQuery
from labkit.loadgen.workloads.script.workload import ScriptWorkload
from labkit.results.store import Run, save_script

_CATCHUP_TIMEOUT_S = 600.0
_DEFAULT_PGBENCH_SCALE = 10
"""The default scale of pgbench's tables, which gives a million accounts."""


@dataclass(frozen=True)
class ReadWriteSplit(ServingNodes):
    """The nodes of an arm with read/write splitting: read-only scripts go to `readers`, all others to `writer`."""

    readers: tuple[str, ...] = ()
    writer: str = ""

    def apply_routing(self, load: LoadSpec) -> LoadSpec:
        assert isinstance(load.workload, ScriptWorkload)
        split = replace(load.workload, readers=self.readers, writer=self.writer)
        return replace(super().apply_routing(load), workload=split)


def prepare_workload(
    p: ReadLoadParameters, run: Run, cluster: Cluster, serving: Mapping[Arm, ServingNodes]
) -> tuple[ScriptWorkload | None, Mapping[Arm, ServingNodes]]:
    """Prepare the user's pgbench scripts: create their tables, and validate them on the servers.

    Return (workload, nodes of each arm). The workload is None if the run uses a built-in workload instead of scripts.
    On attached servers, first print how much load they will get.

    Raises BadInput listing every statement that a server rejects, or if an arm has replicas but all scripts write.
    """
    attached_nodes = _list_usable_nodes(cluster, serving) if _is_attached(p) else []
    if isinstance(p, WorkloadOrScriptParameters):
        _announce_load(p, cluster, attached_nodes)
        if p.script_mix is not None:
            serving_names = {node.name for arm_nodes in serving.values() for node in arm_nodes.nodes}
            _save_scripts_and_create_tables(p, run, cluster, serving_names)
            load, serving = validate_and_route_scripts(p, cluster, serving)
            _announce_writes(p, load, cluster)
            return load, serving
    return None, _add_safety_settings(p, attached_nodes, serving) if _is_attached(p) else serving


def _list_usable_nodes(cluster: Cluster, serving: Mapping[Arm, ServingNodes]) -> list[Node]:
    """Return the nodes of the arms, and the others that respond, to which writes or a failover may take the load."""
    required = {node.name for arm_nodes in serving.values() for node in arm_nodes.nodes}
    return [node for node in cluster.nodes if node.name in required or query_role_or_none(node)]


def _is_attached(p: ClusterParameters) -> bool:
    return not PROVIDER_DECLARATIONS[p.provider].owns_servers


def lock_users_table(
    p: ReadLoadParameters, cluster: Cluster, data: DatasetSpec
) -> contextlib.AbstractContextManager[None]:
    """Lock the users table on attached servers, so that other labkit jobs cannot replace it during the load."""
    return table_ownership.reserve_table([cluster.primary()] if _is_attached(p) else [], "users", data.fingerprint)


def _add_safety_settings(
    p: ReadLoadParameters, nodes: Sequence[Node], serving: Mapping[Arm, ServingNodes]
) -> Mapping[Arm, ServingNodes]:
    """Add a statement_timeout to each arm's connections, and make them read-only unless the workload inserts."""
    settings = f"-c statement_timeout={server_limits.choose_statement_timeout_ms(nodes, p.timeout_s)}"
    if INSERT not in p.workload_names:
        settings = f"-c default_transaction_read_only=on {settings}"
    return {arm: replace(arm_nodes, settings=settings) for arm, arm_nodes in serving.items()}


def _announce_load(p: ScriptParameters, cluster: Cluster, nodes: Sequence[Node]) -> None:
    if _is_attached(p):
        servers = f"the servers of {cluster.name}" if cluster.provider == COMPOSE.name else "the attached servers"
        print_notice(f"load on {servers}: {p.rate_description}; Ctrl-C stops all load from this machine within 1 s")
        for message in server_limits.list_timeout_warnings(nodes, p.timeout_s):
            print_notice(message, in_hand_in=True)


def _announce_writes(p: ScriptParameters, load: ScriptWorkload, cluster: Cluster) -> None:
    if load.writes and _is_attached(p):
        writing = (script.name for script, writes in zip(load.scripts, load.script_write_flags, strict=True) if writes)
        print_notice(f"writes on {cluster.primary().name}: {', '.join(writing)}")


def prepare_session_scripts(p: ScriptParameters, run: Run, cluster: Cluster) -> ScriptWorkload:
    """Prepare pgbench scripts for simulated client sessions, in which a read policy picks the node for each read.

    Raises BadInput listing every statement that a server rejects, or if all scripts write.
    """
    _announce_load(p, cluster, cluster.nodes)
    _save_scripts_and_create_tables(p, run, cluster, [node.name for node in cluster.nodes])
    load = validate_session_scripts(p, cluster)
    _announce_writes(p, load, cluster)
    return load


def _save_scripts_and_create_tables(p: ScriptParameters, run: Run, cluster: Cluster, required: Collection[str]) -> None:
    assert p.script_mix is not None
    for name, text in p.script_mix.texts:
        save_script(run, name, text)
    if setup := _choose_table_source(p, cluster):
        if cluster.provider == COMPOSE.name:
            remedy = make_text_remedy("create the tables with `primary().sql()`, and set `setup` to none")
            raise BadInput("setup: labkit creates no tables for a script in your Compose project", remedy=remedy)
        if _is_attached(p):
            print_notice(f"creates tables on {cluster.primary().name} and leaves them there: {setup}")
        with show_step_in_notebook("creating the tables", about_s=3):
            create_tables(setup, cluster, required)


def _choose_table_source(p: ScriptParameters, cluster: Cluster) -> str:
    """Return the SQL file or pgbench scale from which to create tables, or an empty string.

    On labkit's own servers, pgbench's built-in scripts get the default scale if their tables do not exist yet.
    """
    is_built_in = p.script_mix is not None and any(
        script.name in PGBENCH_BUILTIN_SCRIPTS for script in p.script_mix.scripts
    )
    if p.setup or not is_built_in or _is_attached(p) or pgbench.read_scale_factor(cluster.primary()) is not None:
        return p.table_source
    return str(_DEFAULT_PGBENCH_SCALE)


def validate_and_route_scripts(
    p: WorkloadOrScriptParameters, cluster: Cluster, serving: Mapping[Arm, ServingNodes]
) -> tuple[ScriptWorkload, Mapping[Arm, ServingNodes]]:
    """Validate the scripts without writing, and route writing scripts to the primary. The tables must exist.

    Raises BadInput and ClusterError.
    """
    nodes = list(dict.fromkeys(node for arm_nodes in serving.values() for node in arm_nodes.nodes))
    try:
        primary = cluster.primary()
    except ClusterError:
        if nodes and "primary" not in cluster.roles().values():
            load, write_messages = _validate_scripts(p, nodes[0], nodes[1:])
            if not write_messages:  # Reads on replicas need no primary.
                return load, serving
        raise
    return _validate_and_route_with_primary(p, primary, nodes, serving)


def _validate_and_route_with_primary(
    p: WorkloadOrScriptParameters, primary: Node, nodes: Sequence[Node], serving: Mapping[Arm, ServingNodes]
) -> tuple[ScriptWorkload, Mapping[Arm, ServingNodes]]:
    routed = _select_arms_that_write_to_primary(nodes, serving)
    with_replicas = [arm for arm in routed if any(node.name != primary.name for node in routed[arm].nodes)]
    first = nodes[0] if nodes and all(node.is_standalone for node in nodes) else primary
    load, write_messages = _validate_scripts(p, first, [node for node in nodes if node.name != first.name])
    if with_replicas and all(load.script_write_flags):
        arms = ", ".join(map(str, with_replicas))
        raise BadInput(write_messages, remedy=make_text_remedy(f"omit arms with replicas, which are read-only: {arms}"))
    if with_replicas and write_messages:
        serving = {**serving, **{arm: _split_reads_and_writes(arm_nodes, primary) for arm, arm_nodes in routed.items()}}
        check_connection_counts(p, serving)
    return load, serving


def _select_arms_that_write_to_primary(
    nodes: Sequence[Node], serving: Mapping[Arm, ServingNodes]
) -> dict[Arm, ServingNodes]:
    """Omit each arm of writable standalone nodes, such as a subscriber, because it runs its writes itself."""
    writable = {node for node in nodes if node.is_standalone and node.role() == "primary"}
    return {arm: arm_nodes for arm, arm_nodes in serving.items() if not writable.issuperset(arm_nodes.nodes)}


def validate_session_scripts(p: ScriptParameters, cluster: Cluster) -> ScriptWorkload:
    """Validate the scripts for client sessions, without writing. Raises BadInput and ClusterError."""
    load, write_messages = _validate_scripts(p, cluster.primary(), cluster.replicas())
    if all(load.script_write_flags):
        remedy = make_text_remedy("add a script that only reads: a read policy does not affect writes")
        raise BadInput(write_messages, remedy=remedy)
    return load


def _validate_scripts(p: ScriptParameters, primary: Node, replicas: Sequence[Node]) -> tuple[ScriptWorkload, list[str]]:
    """Validate the scripts on the servers; return the workload and a message per writing statement. Raises BadInput."""
    mix, owned = p.script_mix, not _is_attached(p)
    assert mix is not None
    variables = {"random_seed": p.seed, "default_seed": p.seed, **parse_variable_definitions(p.define)}
    if "scale" not in variables and any("scale" in script.used_variables for script in mix.scripts):
        variables["scale"] = pgbench.read_scale_factor(primary) or 1
    timeout_s = server_limits.choose_statement_timeout_ms([primary, *replicas], p.timeout_s) / 1000
    table_errors: list[str] = []
    try:
        validated = validation.validate_scripts(mix.scripts, [primary, *replicas], variables, timeout_s, table_errors)
    except BadInput as error:
        remedy = _suggest_missing_table_remedy(table_errors, owned=owned) if not p.table_source else ()
        raise BadInput([f"workload: {problem}" for problem in error.problems], remedy=remedy) from error
    write_messages = [f"workload: {message}" for messages in validated.write_reasons for message in messages]
    if write_messages and not owned and not p.setup:
        remedy = make_text_remedy("to let the script write to existing tables, set `setup` to none")
        problems = [f"{message}; without `setup` labkit only reads on attached servers" for message in write_messages]
        raise BadInput(problems, remedy=remedy)
    if write_messages:
        stall_diagnosis.check_enough_sync_replicas(primary)
    load = ScriptWorkload(
        mix.name,
        validated.scripts,
        mix.weights,
        tuple(variables.items()),
        script_write_flags=validated.script_write_flags,
        session_statements=build_connection_setup_statements(primary, timeout_s, writes=owned or bool(write_messages)),
    )
    return load, write_messages


def _suggest_missing_table_remedy(table_errors: Sequence[str], *, owned: bool) -> Remedy | tuple[()]:
    """Return advice on creating the tables that the primary lacks. PostgreSQL names them only in its messages."""
    if any("pgbench_" in message for message in table_errors):
        return make_text_remedy("to create pgbench's tables, set `setup` to a scale, such as 10")
    if owned and table_errors:
        return make_text_remedy("to create your tables, set `setup` to a file of SQL statements")
    return ()


def _split_reads_and_writes(serving: ServingNodes, primary: Node) -> ServingNodes:
    """Route reads to an arm's nodes and writes to the primary. All these nodes share the arm's connections."""
    names = tuple(node.name for node in serving.nodes)
    nodes = serving.nodes if primary.name in names else [*serving.nodes, primary]
    return ReadWriteSplit(nodes, serving.connections, serving.policy, readers=names, writer=primary.name)


def build_connection_setup_statements(node: Node, timeout_s: float, *, writes: bool) -> tuple[str, ...]:
    """Return the statements that each load connection runs first: a timeout, and read-only mode unless `writes`."""
    with node.connect("app") as connection:
        return validation.build_session_settings(connection, timeout_s, writes=writes)


def dry_run(p: ScriptParameters) -> str:
    """Describe which statements a run would send to which servers, after validating them as before a real load.

    Each statement runs once, in a read-only transaction. If the parameter `setup` would have to create tables first, no
    statement runs. Raises BadInput listing every problem, or ClusterError.
    """
    if p.script_mix is None:
        raise BadInput(
            "a dry run shows what a script would send, but `workload` is not a script; try -p workload=select-only"
        )
    cluster = _require_running_cluster(p)
    serving: Mapping[Arm, ServingNodes] = {}
    if isinstance(p, WorkloadOrScriptParameters):
        serving = resolve_nodes_per_arm(p, cluster)
    else:
        check_session_connection_limit(p, cluster)
    if setup := _choose_table_source(p, cluster):
        lines = [f"Before the load, setup {setup} creates tables on {cluster.primary().name}."]
        scripts = [*([] if setup.isdigit() else [read_setup_file(setup)]), *p.script_mix.scripts]
        lines += [line for script in scripts for line in (f"{script.name}:", *_describe_statements(script))]
        closing_line = "Nothing was sent: the statements are validated once these tables exist."
        return "\n".join([*lines, *_describe_load(p, serving, cluster), closing_line])
    if isinstance(p, WorkloadOrScriptParameters):
        load, serving = validate_and_route_scripts(p, cluster, serving)
    else:
        load = validate_session_scripts(p, cluster)
    lines = []
    for script, writes in zip(load.scripts, load.script_write_flags, strict=True):
        lines += [f"{script.name} {'writes' if writes else 'only reads'}:", *_describe_statements(script)]
    if load.session_statements:
        lines += ["Each connection first runs:", *(f"  {sql}" for sql in load.session_statements)]
    closing_line = "Nothing was measured. Each statement was run once, in a read-only transaction."
    return "\n".join([*lines, *_describe_load(p, serving, cluster), closing_line])


def _describe_load(p: ScriptParameters, serving: Mapping[Arm, ServingNodes], cluster: Cluster) -> list[str]:
    """Describe the request rate and the connections to each node. `serving` is empty for a load of client sessions."""
    primary, lines = cluster.primary(), [f"Load: {p.rate_description}", "Connections:"]
    for arm, arm_nodes in serving.items():
        is_split = isinstance(arm_nodes, ReadWriteSplit) and len(arm_nodes.nodes) > 1
        writes_note = f"; writes go only to {primary.name}" if is_split else ""
        targets = ", ".join(
            f"{count} to {node.name} ({node.host}:{node.port})" for node, count in arm_nodes.connections_by_node
        )
        lines.append(f"  {arm}: {targets}{writes_note}")
    if not serving:
        nodes = ", ".join(f"{node.name} ({node.host}:{node.port})" for node in cluster.nodes)
        lines.append(f"  up to {p.session_connections_per_node} to each of {nodes}")
        lines.append(f"Sessions also write a table of their own on {primary.name}, {REGISTER_TABLE}; the run drops it.")
    return lines


def _describe_statements(script: Script) -> list[str]:
    """Return a script's statements with their line numbers, starting with the one-off queries that fetch values."""
    once = [
        f"  {step.line}: once, before the load: {step.query}"
        for step in script.steps
        if isinstance(step, ValuesFromQuery)
    ]
    return once + [f"  {step.line}: {' '.join(step.sql.split())}" for step in script.statements]


def _require_running_cluster(p: ScriptParameters) -> Cluster:
    """Return the running cluster without starting any server. Raises ClusterError if it is not running."""
    if _is_attached(p):
        return up_down.up(
            p.cluster, p.replicas, provider=p.provider, makes_tables=p.creates_tables, seeds=p.seeds_users_table
        )
    cluster = up_down.find_cluster(p.cluster, provider=p.provider)
    if cluster is None or not all(node.control.running() for node in cluster.nodes):
        remedy = Remedy("up", "starts it", name=p.cluster, provider=p.provider, replicas=p.replicas)
        raise ClusterError(f"cluster {p.cluster} is not running", remedy=remedy)
    return cluster


def create_tables(setup: str, cluster: Cluster, required: Collection[str] = ()) -> None:
    """Create tables on the primary, and wait until the replicas have them. Raises BadInput and ClusterError.

    `setup` is a pgbench scale, such as "10", or the path of an SQL file. A replica whose replay is paused or delayed is
    not waited for, unless `required` names it.
    """
    primary = cluster.primary()
    stall_diagnosis.check_enough_sync_replicas(primary)
    if setup.isdigit():
        pgbench.create_tables(primary, int(setup))
    else:
        owned = PROVIDER_DECLARATIONS[cluster.provider].owns_servers
        run_setup(read_setup_file(setup), primary, owned=owned, embedded=cluster.provider == "embedded")
        if owned:
            cluster._wait_for_undelayed_replicas(_CATCHUP_TIMEOUT_S, required)
            mark_pages_all_visible(primary)
    cluster._wait_for_undelayed_replicas(_CATCHUP_TIMEOUT_S, required)
