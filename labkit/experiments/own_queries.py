"""Scripts before their load: tables that they need, what servers say of them, and what protects servers of others."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from labkit._internal.names import INSERT
from labkit._internal.progress import notice, waiting
from labkit._internal.remedies import Remedy, advice
from labkit.clusters import in_use, stalls
from labkit.clusters.cluster import Cluster
from labkit.clusters.node import Node
from labkit.clusters.providers.declared import DECLARED
from labkit.errors import BadInput, ClusterError
from labkit.experiments.load_parameters import OwnQueries, ReadingUsers, TakesScripts
from labkit.experiments.room import check_connections, check_sessions, serving_arms
from labkit.ha import up_down
from labkit.loadgen.dataset import DatasetSpec, pgbench
from labkit.loadgen.generator import limits
from labkit.loadgen.generator.sessions import registers
from labkit.loadgen.generator.spec import LoadSpec
from labkit.loadgen.routing import Serving
from labkit.loadgen.routing.arms import Arm
from labkit.loadgen.workloads.script import asking
from labkit.loadgen.workloads.script.builtins import BUILTINS
from labkit.loadgen.workloads.script.commands import Script, ValuesFrom
from labkit.loadgen.workloads.script.mix import definitions, read_setup
from labkit.loadgen.workloads.script.tables import make_tables, mark_visible
from labkit.loadgen.workloads.script.workload import Scripted
from labkit.results.scripts import keep_script
from labkit.results.store import Run

_CATCHUP_S = 600.0
_SCALE = 10
"""The scale of pgbench's tables if none is asked for: a million accounts."""


@dataclass(frozen=True)
class Apart(Serving):
    """Nodes of which some serve the scripts that only read, and one those that write."""

    readers: tuple[str, ...] = ()
    writer: str = ""

    def sends(self, load: LoadSpec) -> LoadSpec:
        assert isinstance(load.workload, Scripted)
        apart = replace(load.workload, readers=self.readers, writer=self.writer)
        return replace(super().sends(load), workload=apart)


def prepared(
    p: ReadingUsers, run: Run, cluster: Cluster, serving: Mapping[Arm, Serving]
) -> tuple[Scripted | None, Mapping[Arm, Serving]]:
    """The scripts as a workload, once their tables are there and servers take every statement; and who serves them.

    None if the load is one of labkit's own. On servers of others it first says how much load they will get.

    Raises BadInput with everything that a server refuses, and if all scripts write where replicas are to serve.
    """
    if isinstance(p, OwnQueries):
        _announce(p, cluster)
        if p.own is not None:
            _make_ready(p, run, cluster)
            load, serving = asked(p, cluster, serving)
            _announce_writes(p, load, cluster)
            return load, serving
    return None, serving if DECLARED[p.provider].owns else _careful(p, cluster, serving)


def users_in_use(p: ReadingUsers, cluster: Cluster, data: DatasetSpec) -> contextlib.AbstractContextManager[None]:
    """Keep other jobs from replacing the users table of attached servers."""
    return in_use.using([] if DECLARED[p.provider].owns else [cluster.primary()], "users", data.fingerprint)


def _careful(p: ReadingUsers, cluster: Cluster, serving: Mapping[Arm, Serving]) -> Mapping[Arm, Serving]:
    """Return the same arms for a built-in load on attached servers: with a timeout, and read-only unless it inserts."""
    settings = f"-c statement_timeout={limits.statement_timeout_ms(cluster.nodes, p.timeout_s)}"
    if INSERT not in p.asked:
        settings = f"-c default_transaction_read_only=on {settings}"
    return {arm: replace(who, settings=settings) for arm, who in serving.items()}


def _announce(p: TakesScripts, cluster: Cluster) -> None:
    """Say how much servers of others will be asked for."""
    if not DECLARED[p.provider].owns:
        notice(f"asks the attached servers for {p.pace}; Ctrl-C ends all load from this machine within a second")
        for said in limits.stricter(cluster.nodes, p.timeout_s):
            notice(said)


def _announce_writes(p: TakesScripts, load: Scripted, cluster: Cluster) -> None:
    """Say which scripts write on servers of others."""
    if load.writes and not DECLARED[p.provider].owns:
        writing = (script.name for script, writes in zip(load.scripts, load.writing, strict=True) if writes)
        notice(f"writes on {cluster.primary().name}: {', '.join(writing)}")


def for_sessions(p: TakesScripts, run: Run, cluster: Cluster) -> Scripted:
    """Prepare the scripts for sessions, whose read policy picks the node for the scripts that only read.

    Raises BadInput with everything that a server refuses, and if all scripts write.
    """
    _announce(p, cluster)
    _make_ready(p, run, cluster)
    load = in_sessions(p, cluster)
    _announce_writes(p, load, cluster)
    return load


def _make_ready(p: TakesScripts, run: Run, cluster: Cluster) -> None:
    """Keep what the scripts say, and make their tables."""
    assert p.own is not None
    for name, text in p.own.texts:
        keep_script(run, name, text)
    if setup := _setup(p, cluster):
        if not DECLARED[p.provider].owns:
            notice(f"makes tables on {cluster.primary().name}, which stay: {setup}")
        with waiting("making the tables", about_s=3):
            set_up(setup, cluster)


def _setup(p: TakesScripts, cluster: Cluster) -> str:
    """What makes tables; for built-in scripts on labkit's own servers pgbench's, if there are none yet."""
    is_built_in = p.own is not None and any(script.name in BUILTINS for script in p.own.scripts)
    if p.setup or not is_built_in or not DECLARED[p.provider].owns or pgbench.scale(cluster.primary()) is not None:
        return p.tables_from
    return str(_SCALE)


def asked(p: OwnQueries, cluster: Cluster, serving: Mapping[Arm, Serving]) -> tuple[Scripted, Mapping[Arm, Serving]]:
    """Check the scripts where the tables exist; nothing is written. Raises BadInput, ClusterError."""
    primary = cluster.primary()
    replicas = {node.name: node for who in serving.values() for node in who.nodes if node.name != primary.name}
    load, said = _taken(p, primary, [*replicas.values()])
    if replicas and all(load.writing):
        arms = ", ".join(str(arm) for arm, who in serving.items() if {node.name for node in who.nodes} & {*replicas})
        raise BadInput(said, remedy=advice(f"leave out arms with replicas, which take no writes: {arms}"))
    if replicas and said:
        serving = {arm: _apart(who, primary) for arm, who in serving.items()}
        check_connections(p, serving)
    return load, serving


def in_sessions(p: TakesScripts, cluster: Cluster) -> Scripted:
    """Check the scripts for sessions. Raises BadInput, ClusterError."""
    load, said = _taken(p, cluster.primary(), cluster.replicas())
    if all(load.writing):
        raise BadInput(said, remedy=advice("add a script that only reads: a read policy does not affect writes"))
    return load


def _taken(p: TakesScripts, primary: Node, replicas: Sequence[Node]) -> tuple[Scripted, list[str]]:
    """The scripts as servers take them, and which of their statements write, in words. Raises BadInput."""
    mix, owned = p.own, DECLARED[p.provider].owns
    assert mix is not None
    variables = {"random_seed": p.seed, "default_seed": p.seed, **definitions(p.define)}
    if "scale" not in variables and any("scale" in script.uses for script in mix.scripts):
        variables["scale"] = pgbench.scale(primary) or 1
    timeout_s = limits.statement_timeout_ms([primary, *replicas], p.timeout_s) / 1000
    try:
        found = asking.ask(mix.scripts, [primary, *replicas], variables, timeout_s)
    except BadInput as error:
        helps = _what_makes_tables(error.problems, owned=owned) if not p.tables_from else ()
        raise BadInput([f"workload: {problem}" for problem in error.problems], remedy=helps) from error
    said = [f"workload: {words}" for each in found.refused for words in each]
    if said and not owned and not p.setup:
        helps = advice("let it write to tables that are there: give `setup` the value none")
        raise BadInput(
            [f"{words}; without `setup` labkit only reads on servers of others" for words in said], remedy=helps
        )
    if said:
        stalls.check_commits(primary)
    load = Scripted(
        mix.name,
        found.scripts,
        mix.weights,
        tuple(variables.items()),
        writing=found.writes,
        first=protection(primary, timeout_s, writes=owned or bool(said)),
    )
    return load, said


def _what_makes_tables(problems: Sequence[str], *, owned: bool) -> Remedy | tuple[()]:
    """If some of the problems are tables that are not there."""
    if any(", a replica, " in problem for problem in problems):  # the primary has them
        return ()
    if any('relation "pgbench_' in problem for problem in problems):
        return advice("have pgbench's tables made: give `setup` their scale, such as 10")
    if owned and any(': relation "' in problem for problem in problems):  # not a column of one
        return advice("have your tables made: give `setup` a file of SQL statements that do it")
    return ()


def _apart(who: Serving, primary: Node) -> Serving:
    """The same nodes for reads, and the primary for writes, with its share of the connections."""
    names = tuple(node.name for node in who.nodes)
    nodes = who.nodes if primary.name in names else [*who.nodes, primary]
    return Apart(nodes, who.connections, who.policy, readers=names, writer=primary.name)


def protection(node: Node, timeout_s: float, *, writes: bool) -> tuple[str, ...]:
    """What every connection of a load of scripts is told first; without `writes` also that it is to write nothing."""
    with node.connect("app") as connection:
        return asking.settings(connection, timeout_s, writes=writes)


def dry_run(p: TakesScripts) -> str:
    """What a run with these parameters would send, and where; servers are asked as before a load.

    Each statement runs once, in a read-only transaction; none does where `setup` would make tables first. Raises
    BadInput with everything that is wrong, ClusterError.
    """
    if p.own is None:
        raise BadInput(
            "a dry run shows what a script would send, and `workload` names none; try -p workload=select-only"
        )
    cluster = _there(p)
    serving: Mapping[Arm, Serving] = {}
    if isinstance(p, OwnQueries):
        serving = serving_arms(p, cluster)
    else:
        check_sessions(p, cluster)
    if setup := _setup(p, cluster):
        lines = [f"Before the load setup {setup} makes tables on {cluster.primary().name}."]
        scripts = [*([] if setup.isdigit() else [read_setup(setup)]), *p.own.scripts]
        lines += [line for script in scripts for line in (f"{script.name}:", *_sent(script))]
        last = "Nothing was sent: servers are asked about the statements once these tables are there."
        return "\n".join([*lines, *_load(p, serving, cluster), last])
    if isinstance(p, OwnQueries):
        load, serving = asked(p, cluster, serving)
    else:
        load = in_sessions(p, cluster)
    lines = []
    for script, writes in zip(load.scripts, load.writing, strict=True):
        lines += [f"{script.name} {'writes' if writes else 'only reads'}:", *_sent(script)]
    lines += ["Each connection runs first:", *(f"  {sql}" for sql in load.first)] if load.first else []
    last = "Nothing was measured. Each statement was run once, in a read-only transaction."
    return "\n".join([*lines, *_load(p, serving, cluster), last])


def _load(p: TakesScripts, serving: Mapping[Arm, Serving], cluster: Cluster) -> list[str]:
    """How much is asked, and over which connections; without arms it is sessions that ask."""
    primary, lines = cluster.primary(), [f"Load: {p.pace}", "Connections:"]
    for arm, who in serving.items():
        is_apart = isinstance(who, Apart) and len(who.nodes) > 1
        only = f"; only {primary.name} is sent what writes" if is_apart else ""
        to = ", ".join(f"{count} to {node.name} ({node.host}:{node.port})" for node, count in who.by_node)
        lines.append(f"  {arm}: {to}{only}")
    if not serving:
        nodes = ", ".join(f"{node.name} ({node.host}:{node.port})" for node in cluster.nodes)
        lines.append(f"  up to {p.to_each_node} to each of {nodes}")
        lines.append(
            f"Sessions also write a table of their own on {primary.name}, {registers.TABLE}; the run drops it."
        )
    return lines


def _sent(script: Script) -> list[str]:
    """Its statements, each with its line; those that give values run once."""
    once = [
        f"  {step.line}: once, before the load: {step.query}" for step in script.steps if isinstance(step, ValuesFrom)
    ]
    return once + [f"  {step.line}: {' '.join(step.sql.split())}" for step in script.statements]


def _there(p: TakesScripts) -> Cluster:
    """The servers, without starting any."""
    if not DECLARED[p.provider].owns:
        return up_down.up(p.cluster, p.replicas, provider=p.provider, makes_tables=p.makes_tables, seeds=p.seeds)
    found = up_down.find(p.cluster, provider=p.provider)
    if found is None or not all(node.control.running() for node in found.nodes):
        helps = Remedy("up", "starts it", name=p.cluster, provider=p.provider, replicas=p.replicas)
        raise ClusterError(f"cluster {p.cluster} does not run", remedy=helps)
    return found


def set_up(setup: str, cluster: Cluster) -> None:
    """Make tables on the primary, and wait until replicas have them. Raises BadInput, ClusterError."""
    primary = cluster.primary()
    stalls.check_commits(primary)
    if setup.isdigit():
        pgbench.make(primary, int(setup))
    else:
        owned = DECLARED[cluster.provider].owns
        make_tables(read_setup(setup), primary, owned=owned, embedded=cluster.provider == "embedded")
        if owned:
            cluster.wait_for_catchup(_CATCHUP_S)
            mark_visible(primary)
    cluster.wait_for_catchup(_CATCHUP_S)
