"""The parameters of a read load and of the user's scripts, and the checks on their values.

A load experiment combines up to four groups: its servers (server_parameters.py), its load and workload (this module),
its rounds (paired_rounds.py) and its users or rate (offered_load.py).
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Annotated, ClassVar, Self

from pydantic import Field

from labkit._internal import paths
from labkit._internal.names import GET_USER, SEARCH_USERS, Policy, shorten_arm_name
from labkit._internal.number_formatting import format_quantity
from labkit.clusters.providers import config_files
from labkit.clusters.providers.provider_metadata import PROVIDER_DECLARATIONS
from labkit.errors import BadInput
from labkit.kit.parameters.base import param
from labkit.kit.parameters.generator_count import count_generators_for_machine
from labkit.kit.parameters.parameter_types import build_choice_conversion, join_list
from labkit.kit.parameters.server_parameters import ClusterParameters
from labkit.loadgen.dataset.rows import Locale
from labkit.loadgen.routing.arms import ALL_NODES, PRIMARY_ONLY, PRIMARY_ONLY_MORE, REPLICAS, REPLICAS_MORE, Arm
from labkit.loadgen.workloads import READ_WORKLOADS, SERVICE_ENDPOINTS
from labkit.loadgen.workloads.script.script_files import (
    ScriptMix,
    parse_variable_definitions,
    read_script_mix,
    read_setup_file,
)
from labkit.results.checkers import arm_comparisons

ReadArm = Annotated[Arm, build_choice_conversion(PRIMARY_ONLY, REPLICAS, ALL_NODES, PRIMARY_ONLY_MORE, REPLICAS_MORE)]
ReadWorkload = Annotated[str, build_choice_conversion(*READ_WORKLOADS)]
HttpServiceWorkload = Annotated[str, build_choice_conversion(*SERVICE_ENDPOINTS)]
MAX_USERS = 100_000
UserCount = Annotated[int, Field(ge=1, le=MAX_USERS)]

SCRIPTS_HELP = "a pgbench script such as mine.sql, select-only, or a.sql@3,b.sql@1"
UNLIMITED_RATE_DESCRIPTION = "as many requests as the servers can serve"
_DEFAULT_MAX_CONNECTIONS = 100
SPARE_CONNECTIONS = 10  # connections per node left free for metrics sampling, replication and an ad hoc query
OBSERVER_CONNECTIONS = 2
"""Connections per node for the observers of read-consistency: extra sessions that only read, to detect anomalies."""

# Parameters that only some load experiments use. Each of those declares its own, as in `processes: int = PROCESSES`.
PROCESSES = param(
    1, "number of load generator processes that share the load; auto: one for every four cores", low=1, high=256
)
POLICY = param("round-robin", "how requests are balanced among an arm's nodes", used_by="several nodes")
"""The ready-made experiments repeat the original report, which used round-robin."""
LOAD_TEST_POLICY = param("least-in-flight", POLICY.description, used_by="several nodes", unrecorded="round-robin")
"""Round-robin lets the nodes' queues drift apart, which raises p99 on several nodes but not on one."""
REPEAT_DISTURBED = param(
    2,
    "maximum number of rounds per load that are repeated because other programs disturbed them",
    low=0,
    high=100,
    shapes_load=False,
    unrecorded=0,
)
INTERVENTIONS_S = param(
    20.0,
    "seconds of short extra rounds that find the bottleneck, about 10 s per workload and arm; 0: none",
    low=0,
    high=3600,
    shapes_load=False,
    unrecorded=0.0,
)
WORKLOADS = param(join_list((GET_USER, SEARCH_USERS)), "built-in workloads to run", shapes_load=False)
SCRIPT_INSTEAD_OF_WORKLOADS = param("", f"your own script, which replaces workloads: {SCRIPTS_HELP}", shapes_load=False)


class ScriptParameters(ClusterParameters):
    """Parameters for running the user's own pgbench scripts, on any tables."""

    builtin_workloads: ClassVar[tuple[str, ...]] = ()
    """The built-in workloads that `workload` may name instead of scripts."""

    if TYPE_CHECKING:  # each experiment declares these fields itself
        timeout_s: float = 0.0
        seed: int = 0
    workload: str
    define: str = param("", "variables for your own script, separated by commas, each written as for pgbench -D")
    setup: str = param(
        "",
        "SQL file or pgbench scale that creates your script's tables; none lets the script write to existing tables",
    )

    @functools.cached_property
    def script_mix(self) -> ScriptMix | None:
        """The user's scripts, or None for a built-in workload. Raises BadInput listing every problem in them."""
        if self.workload in ("", *self.builtin_workloads):
            return None
        return read_script_mix(self.workload, parse_variable_definitions(self.define), self.builtin_workloads)

    @property
    def rate_description(self) -> str:
        """How fast the load sends requests, as a phrase for messages, such as "500 requests per second"."""
        return UNLIMITED_RATE_DESCRIPTION

    @property
    def table_source(self) -> str:
        """The SQL file or pgbench scale that `setup` names, or an empty string if no tables are to be created."""
        return "" if self.setup == "none" else self.setup

    @property
    def session_count(self) -> int:
        """The number of simulated client sessions. It is 0 in every experiment but read-consistency."""
        return 0

    @property
    def session_connections_per_node(self) -> int:
        """The number of connections that the simulated client sessions open to each node; 0 without sessions."""
        return 0

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts()
        if self.run_id:
            return problems
        if script_problems := self._find_script_problems():
            return problems + script_problems
        problems += [
            f"workload: {script.name} sleeps {script.estimated_sleep_s:g} s, but a request times out after timeout_s, "
            f"{self.timeout_s:g} s"
            for script in (self.script_mix.scripts if self.script_mix else ())
            if script.estimated_sleep_s >= self.timeout_s
        ]
        unused = [] if self.script_mix else [name for name in ("define", "setup") if getattr(self, name)]
        return problems + [f"{name}: applies only when `workload` is a script" for name in unused]

    def _find_script_problems(self) -> list[str]:
        """Return the problems in the scripts, their variables and the setup file."""
        define_problems = _collect_input_problems("define", lambda: parse_variable_definitions(self.define))
        setup_problems = _collect_input_problems("setup", lambda: _check_setup(self.table_source))
        return (define_problems or _collect_input_problems("workload", lambda: self.script_mix)) + setup_problems


class ReadLoadParameters(ClusterParameters):
    """Parameters of a read load on the users table."""

    accepts_auto = ("processes",)

    users: int = param(
        1_000_000, "number of rows in the users table", low=100, high=100_000_000, used_by="built-in reads"
    )
    locale: Locale = param("en_US", "locale of the generated names", used_by="built-in reads")
    hit_ratio: float = param(
        1.0,
        "fraction of searches that look for a name that exists",
        low=0,
        high=1,
        unrecorded=0.0,
        used_by="built-in searches",
    )
    seed: int = param(
        20230604, "seed of the dataset and of every random choice", low=0, high=2**31 - 1, shapes_load=False
    )
    connections: int = param(32, "total database connections of an arm, divided among its nodes", low=1, high=1000)
    timeout_s: float = param(30.0, "timeout of one request, including the wait for a connection", low=0.1, high=600)
    warmup_s: float = param(
        0.5,
        "uncounted seconds at the start of every block; the default grows if responses are slow",
        low=0,
        high=600,
        shapes_load=False,
    )
    sample_interval_s: float = param(
        1.0, "seconds between two samples of servers and host", low=0.1, high=60, shapes_load=False
    )

    @property
    def seeds_users_table(self) -> bool:
        return True

    @property
    def workload_names(self) -> tuple[str, ...]:
        """The names of the workloads to measure, such as ("get-user", "search-users")."""
        return (GET_USER,)

    @property
    def measured_arms(self) -> tuple[Arm, ...]:
        """The arms (configurations under test) that the run measures."""
        return (PRIMARY_ONLY,)

    @property
    def balancing_policy(self) -> Policy:
        """The load-balancing policy for arms with several nodes."""
        return getattr(self, "policy", "round-robin")

    @property
    def generator_count(self) -> int:
        """The number of load generator processes. Each gets an equal share of the load and of the connections."""
        return getattr(self, "processes", 1)

    def list_generator_limits(self) -> list[int]:
        """Return upper limits for `processes="auto"`. Each generator needs a connection to each node of an arm."""
        return [
            arm.count_connections(self.connections, self.replicas) // max(1, self._count_connected_nodes(arm))
            for arm in self.measured_arms
        ]

    def _count_connected_nodes(self, arm: Arm) -> int:
        return arm.count_nodes(self.replicas)

    def choose_automatic_value(self, name: str) -> int:
        del name
        return max(1, min([count_generators_for_machine(), *self.list_generator_limits()]))

    def limit_automatic_generators(self, limit: int) -> Self:
        """Return a copy in which `processes="auto"` means at most `limit` generators. A given number stays."""
        if not self.is_automatic("processes"):
            return self
        return self.model_copy(update={"processes": max(1, min(self.generator_count, limit))})

    def adapt_to_executor(self, executor: object) -> Self:
        """Return a copy in which `processes="auto"` is 1 if there is an executor, whose cores labkit does not know."""
        return self if executor is None else self.limit_automatic_generators(1)

    def find_conflicts(self) -> list[str]:
        problems = super().find_conflicts() + find_replica_count_problems(self.replicas, self.measured_arms)
        problems += self._find_confounded_arms()
        # Skip the connection checks when reading a recorded run, which opens no connections.
        return problems if self.run_id else problems + self._find_connection_problems()

    def _find_confounded_arms(self) -> list[str]:
        """Return a problem for each arm that differs from its baseline in both its nodes and its connection count."""
        roles = {
            arm: (["primary"] if arm.primary else []) + ["replica"] * (arm.count_nodes(self.replicas) - arm.primary)
            for arm in self.measured_arms
        }
        settings_by_arm: arm_comparisons.SettingsByArm = {
            str(arm): {
                0: {
                    arm_comparisons.NODES: ", ".join(roles[arm]),
                    arm_comparisons.CONNECTIONS: arm.count_connections(self.connections, self.replicas),
                }
            }
            for arm in self.measured_arms
        }
        return [
            f"arms: {comparison.arm} differs from {comparison.against} in {len(comparison.differs)} settings "
            f"({comparison.differences_text}), so a difference could not be attributed to one of them; "
            "add an intermediate arm"
            for comparison in arm_comparisons.pair_read_arms_with_baselines(settings_by_arm)
            if len(comparison.differs) > 1
        ]

    def _find_connection_problems(self) -> list[str]:
        per_arm = {
            arm: (arm.count_connections(self.connections, self.replicas), arm.count_nodes(self.replicas))
            for arm in self.measured_arms
            # Skip arms that need more replicas than the cluster has.
            if arm.count_nodes(self.replicas) and arm.count_connections(1, self.replicas)
        }
        problems = find_connection_count_problems(self.connections, per_arm, self.generator_count)
        per_node = {arm: math.ceil(total / nodes) for arm, (total, nodes) in per_arm.items()}
        # The `max_connections` of attached servers is not known yet; `check_connection_counts` checks it later.
        if not per_node or not PROVIDER_DECLARATIONS[self.provider].owns_servers:
            return problems
        arm, allowed = max(per_node, key=per_node.__getitem__), read_configured_max_connections()
        needed = per_node[arm] + SPARE_CONNECTIONS
        if needed > allowed:
            problems.append(
                f"connections: {self.connections} means {per_node[arm]} per node in {arm}; these and "
                f"{SPARE_CONNECTIONS} spare connections need max_connections of at least {needed}; "
                f"{paths.configs_folder() / 'postgresql'} sets {allowed}, in both primary/ and replica/"
            )
        return problems


class WorkloadOrScriptParameters(ScriptParameters, ReadLoadParameters):
    """Parameters of a load that is either a built-in read workload or the user's own scripts."""

    builtin_workloads = tuple(READ_WORKLOADS)

    workload: str = param(
        GET_USER, f"the workload: {', '.join(READ_WORKLOADS)}, or your own: {SCRIPTS_HELP}", shapes_load=False
    )

    @property
    def workload_names(self) -> tuple[str, ...]:
        if self.script_mix:
            return (self.script_mix.name,)
        return (self.workload,) if self.workload else getattr(self, "workloads", ("",))

    @property
    def creates_tables(self) -> bool:
        return self.script_mix is None or bool(self.table_source)

    @property
    def seeds_users_table(self) -> bool:
        return self.script_mix is None

    def _count_connected_nodes(self, arm: Arm) -> int:
        """Count the primary too if there are scripts, because those that write run there."""
        has_scripts = self.workload not in ("", *self.builtin_workloads)
        return super()._count_connected_nodes(arm) + (1 if has_scripts and not arm.primary else 0)


def _collect_input_problems(name: str, read: Callable[[], object]) -> list[str]:
    """Call `read`. If it raises BadInput, return the error messages, each prefixed with the parameter `name`."""
    try:
        read()
    except BadInput as error:
        return [f"{name}: {problem}" for problem in error.problems]
    return []


def _check_setup(tables_from: str) -> None:
    """Raise BadInput unless `tables_from` is a positive pgbench scale factor, a valid SQL setup file, or empty."""
    if tables_from.isdigit():
        if not int(tables_from):
            raise BadInput("a scale of 0 makes empty tables; use at least 1")
    elif tables_from:
        read_setup_file(tables_from)


def find_replica_count_problems(replicas: int, arms: Iterable[Arm]) -> list[str]:
    """Return a problem for each arm that needs more replicas than the cluster has."""
    return [
        f"replicas: 0 leaves the arm {arm} without a server; choose another arm or add replicas"
        if not replicas and not arm.primary
        else f"arms: {arm} needs {format_quantity(arm.min_replicas, 'replica')}, replicas is {replicas}"
        for arm in arms
        if arm.min_replicas > replicas
    ]


def find_connection_count_problems(
    requested: int, per_arm: Mapping[Arm, tuple[int, int]], generators: int
) -> list[str]:
    """Return a problem if an arm has too few connections. Only the arm that needs the most is reported.

    Every load generator needs a connection to each node, or its requests to that node would wait.

    `requested` is the value of the parameter `connections`. `per_arm` maps each arm to (total connections, nodes).
    """
    shortages = [(nodes * generators, arm) for arm, (total, nodes) in per_arm.items() if total < nodes * generators]
    if not shortages:
        return []
    needed, arm = max(shortages, key=lambda shortage: shortage[0])
    requirement = "one to each node" if generators == 1 else f"one to each node for each of {generators} processes"
    minimum = math.ceil(needed * requested / per_arm[arm][0])
    return [f"connections: {requested} do not give {shorten_arm_name(arm)} {requirement}; use at least {minimum}"]


def find_process_count_problems(processes: int, **shared: int) -> list[str]:
    """Return a problem for each total, such as the virtual users, that is too small to split among the generators.

    `processes` is the number of load generators. `shared` gives the totals by parameter name, as in `vus=2`. A total of
    0 is not checked.
    """
    return [
        f"processes: {processes} load generators cannot share {name}: {limit}; use at most {limit}"
        for name, limit in shared.items()
        if 0 < limit < processes
    ]


def read_configured_max_connections() -> int:
    """Return `max_connections` from the primary's postgresql.conf, or PostgreSQL's default. Raises ClusterError."""
    value = config_files.read_settings("primary").get("max_connections", "")
    return int(value) if value.isdecimal() else _DEFAULT_MAX_CONNECTIONS
