"""Parameters of the experiments that put load on servers, and what they may be."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from labkit._internal import paths
from labkit._internal.names import GET_USER, SEARCH_USERS, Policy
from labkit._internal.remedies import advice
from labkit._internal.units import count
from labkit.clusters.providers.declared import DECLARED
from labkit.errors import BadInput
from labkit.experiments.parameters import param
from labkit.experiments.server_parameters import OnACluster
from labkit.experiments.values import Several, joined, one_of
from labkit.loadgen.dataset.locales import Locale
from labkit.loadgen.routing.arms import ALL_NODES, PRIMARY_ONLY, PRIMARY_ONLY_MORE, REPLICAS, REPLICAS_MORE, Arm
from labkit.loadgen.workloads import READS, SERVED
from labkit.loadgen.workloads.script.mix import Mix, definitions, read_mix, read_setup
from labkit.results.checkers import comparisons

ReadArm = Annotated[Arm, one_of(PRIMARY_ONLY, REPLICAS, ALL_NODES, PRIMARY_ONLY_MORE, REPLICAS_MORE)]
ReadWorkload = Annotated[str, one_of(*READS)]
ServedWorkload = Annotated[str, one_of(*SERVED)]
Users = Annotated[int, Field(ge=1)]

SCRIPTS = "a pgbench script such as mine.sql, select-only, or a.sql@3,b.sql@1"
UNLIMITED_PACE = "up to as much as the servers answer"
SPARE_CONNECTIONS = 10  # for the sampler, replication and a reader
OBSERVERS = 2
"""Connections to a node beside those of sessions, at most."""


class TakesScripts(OnACluster):
    """Scripts of one's own, on any tables."""

    named: ClassVar[tuple[str, ...]] = ()
    """What else `workload` may name."""

    if TYPE_CHECKING:  # every experiment has its own of these
        timeout_s: float = 0.0
        seed: int = 0
    workload: str
    define: str = param("", "variables of your own script, separated by commas, each as pgbench takes it after -D")
    setup: str = param(
        "",
        "tables for your own script: a file of SQL statements, or the scale of pgbench's; none lets it write to yours",
    )

    @functools.cached_property
    def own(self) -> Mix | None:
        """The scripts, if some are asked for. Raises BadInput with every problem of theirs."""
        if self.workload in ("", *self.named):
            return None
        return read_mix(self.workload, definitions(self.define), self.named)

    @property
    def pace(self) -> str:
        """How much is asked of the servers, in words."""
        return UNLIMITED_PACE

    @property
    def tables_from(self) -> str:
        """What makes tables, of `setup`; empty: nothing does."""
        return "" if self.setup == "none" else self.setup

    @property
    def asking(self) -> int:
        """How many sessions read; 0 where arms do."""
        return 0

    @property
    def to_each_node(self) -> int:
        """How many connections there are to every node, where sessions read; 0 where arms do."""
        return 0

    def conflicts(self) -> list[str]:
        found = super().conflicts()
        if self.run_id:
            return found
        if unreadable := self._unreadable():
            return found + unreadable
        found += [
            f"workload: {script.name} sleeps {script.sleeps_s:g} s, and a request ends after timeout_s, "
            f"{self.timeout_s:g} s"
            for script in (self.own.scripts if self.own else ())
            if script.sleeps_s >= self.timeout_s
        ]
        unused = [] if self.own else [name for name in ("define", "setup") if getattr(self, name)]
        return found + [f"{name}: it is for a script, and `workload` names none" for name in unused]

    def _unreadable(self) -> list[str]:
        """What is wrong with the scripts, their variables, and the file that makes tables."""
        defined = _problems("define", lambda: definitions(self.define))
        made = _problems("setup", lambda: _check_setup(self.tables_from))
        return (defined or _problems("workload", lambda: self.own)) + made


class ReadingUsers(OnACluster):
    """Read load on the users table."""

    users: int = param(1_000_000, "rows of the users table", low=100, high=100_000_000)
    locale: Locale = param("en_US", "language of the names")
    seed: int = param(20230604, "seed of the dataset and of every random choice", low=0, high=2**31 - 1)
    connections: int = param(
        32, "database connections of an arm in all, shared out between its nodes", low=1, high=1000
    )
    timeout_s: float = param(30.0, "deadline of one request, waiting for a connection included", low=0.1, high=600)
    warmup_s: float = param(0.5, "seconds at the start of every block that are not counted", low=0, high=600)
    sample_interval_s: float = param(1.0, "seconds between two samples of servers and host", low=0.1, high=60)

    @property
    def seeds(self) -> bool:
        return True

    @property
    def asked(self) -> tuple[str, ...]:
        """The workloads that are measured, as the run names them."""
        return (GET_USER,)

    @property
    def measured(self) -> tuple[Arm, ...]:
        """The arms that are measured."""
        return (PRIMARY_ONLY,)

    @property
    def picked_by(self) -> Policy:
        """How the node that serves a request is picked, where several serve."""
        return "round-robin"

    @property
    def generators(self) -> int:
        """How many load generators share out each load, and its connections."""
        return 1

    def conflicts(self) -> list[str]:
        found = super().conflicts() + too_few_replicas(self.replicas, self.measured) + self._confounded()
        # A recorded run needs no connection.
        return found if self.run_id else found + self._impossible_connections()

    def _confounded(self) -> list[str]:
        """Arms that could only be compared with one that differs from them in several things."""
        names = {
            arm: ["primary"] * arm.primary + ["replica"] * (arm.nodes(self.replicas) - arm.primary)
            for arm in self.measured
        }
        sides: comparisons.Sides = {
            str(arm): {
                0: {
                    comparisons.NODES: ", ".join(names[arm]),
                    comparisons.CONNECTIONS: arm.connections(self.connections, self.replicas),
                }
            }
            for arm in self.measured
        }
        return [
            f"arms: {each.arm} differs from {each.against} in {len(each.differs)} things ({each.in_words}), "
            "so a difference could not be attributed to one of them; name an arm between them too"
            for each in comparisons.of_reads(sides)
            if len(each.differs) > 1
        ]

    def _impossible_connections(self) -> list[str]:
        shared_out = {
            arm: (arm.connections(self.connections, self.replicas), arm.nodes(self.replicas))
            for arm in self.measured
            if arm.nodes(self.replicas) and arm.connections(1, self.replicas)  # others lack replicas first of all
        }
        found = too_few_connections(self.connections, shared_out, self.generators)
        to_a_node = {arm: math.ceil(total / nodes) for arm, (total, nodes) in shared_out.items()}
        if not to_a_node or not DECLARED[self.provider].owns:  # what others own is asked of their servers
            return found
        arm, allowed = max(to_a_node, key=to_a_node.__getitem__), max_connections()
        asked = to_a_node[arm] + SPARE_CONNECTIONS
        if asked > allowed:
            found.append(
                f"connections: {self.connections} are {to_a_node[arm]} to a node in {arm}; these and "
                f"{SPARE_CONNECTIONS} to spare need max_connections of at least {asked}; "
                f"{paths.configs() / 'postgresql'} sets {allowed}, in both primary/ and replica/"
            )
        return found


class InProcesses(ReadingUsers):
    """Read load that several load generators may share."""

    processes: int = param(1, "load generator processes; each takes its share of the load", low=1, high=256)

    @property
    def generators(self) -> int:
        return self.processes


class Searching(ReadingUsers):
    """Read load of which a part may be searches."""

    hit_ratio: float = param(
        0.0, "share of searches for names that exist; the original searched for none", low=0, high=1
    )


class Repeated(ReadingUsers):
    """Read load in rounds that are compared, and measured again where they were disturbed."""

    repeat_disturbed: int = param(
        2, "rounds of a load that are measured again at most, because other programs disturbed them", low=0, high=100
    )


class InRounds(Repeated):
    """Read load on arms in such rounds, and then short ones that show what the limit was."""

    policy: Policy = param("round-robin", "how the node that serves a request is picked, where several serve")
    interventions_s: float = param(
        20.0,
        "seconds of short rounds that show what the limit was, some 10 s for a load on an arm; 0: none",
        low=0,
        high=3600,
    )

    @property
    def picked_by(self) -> Policy:
        return self.policy


class OwnQueries(TakesScripts, ReadingUsers):
    """Read load on the users table, or scripts of one's own on any tables."""

    named = tuple(READS)

    @property
    def asked(self) -> tuple[str, ...]:
        return (self.own.name if self.own else self.workload,)

    @property
    def makes_tables(self) -> bool:
        return self.own is None or bool(self.tables_from)

    @property
    def seeds(self) -> bool:
        return self.own is None


class OneWorkload(OwnQueries):
    """Load of one kind."""

    workload: str = param(GET_USER, f"what a request asks for: {', '.join(READS)}, or your own: {SCRIPTS}")


class SeveralWorkloads(OwnQueries, Searching):
    """Loads of several kinds, one after another."""

    workloads: Several[ReadWorkload] = param(joined((GET_USER, SEARCH_USERS)), "which loads to run")
    workload: str = param("", f"your own load in the place of workloads: {SCRIPTS}")

    @property
    def asked(self) -> tuple[str, ...]:
        return super().asked if self.workload else self.workloads


def _problems(name: str, read: Callable[[], object]) -> list[str]:
    """What reading a parameter finds wrong with it."""
    try:
        read()
    except BadInput as error:
        return [f"{name}: {problem}" for problem in error.problems]
    return []


def _check_setup(tables_from: str) -> None:
    """Raises BadInput if no tables come of it."""
    if tables_from.isdigit():
        if not int(tables_from):
            raise BadInput("a scale of 0 makes empty tables; use at least 1")
    elif tables_from:
        read_setup(tables_from)


def too_few_replicas(replicas: int, arms: Iterable[Arm]) -> list[str]:
    """Arms that need more replicas than there are."""
    return [
        f"replicas: 0 leaves the arm {arm} without a server; name another arm or add replicas"
        if not replicas and not arm.primary
        else f"arms: {arm} needs {count(arm.least_replicas, 'replica')}, replicas is {replicas}"
        for arm in arms
        if arm.least_replicas > replicas
    ]


def too_few_connections(asked: int, shared_out: Mapping[Arm, tuple[int, int]], generators: int) -> list[str]:
    """The arm that lacks most: every load generator needs a connection to each node, or what it asks there would wait.

    `asked`: the parameter. `shared_out`: of each arm the connections in all, and the nodes.
    """
    lacking = [(nodes * generators, arm) for arm, (total, nodes) in shared_out.items() if total < nodes * generators]
    if not lacking:
        return []
    needed, arm = max(lacking, key=lambda found: found[0])
    each = "one to each node" if generators == 1 else f"one to each node for each of {generators} processes"
    least = math.ceil(needed * asked / shared_out[arm][0])
    return [f"connections: {asked} do not give {arm} {each}; use at least {least}"]


def too_many_processes(processes: int, **shared: int) -> list[str]:
    """Parameters in `shared` whose value is too small to share out among the load generators; 0 is ignored."""
    return [
        f"processes: {processes} load generators cannot share {name}: {limit}; use at most {limit}"
        for name, limit in shared.items()
        if 0 < limit < processes
    ]


def max_connections() -> int:
    """What the lab's own servers are configured to allow. Raises BadInput if the setting is gone."""
    file = paths.configs() / "postgresql" / "primary" / "postgresql.conf"
    found = re.search(r"^max_connections\s*=\s*(\d+)", file.read_text(encoding="utf-8"), re.MULTILINE)
    if not found:
        helps = advice("write `max_connections = 300` there and for replicas")
        raise BadInput(f"{file} does not set max_connections", remedy=helps)
    return int(found[1])
