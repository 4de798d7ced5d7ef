"""The declarations of all faults. They need no server code, so analysis code and parameters can read them too.

To add a fault, implement it in each provider's `control` unless an existing action suffices, and add an entry to
NODE_FAULTS, with a name of lowercase letters and hyphens. `Node.inject`, `failover`, `durability-matrix` and
`managed-failover` then accept that name. The first entries set `under_manager=False` only because `managed-failover`
has published other names for them. `clusters/fault_injection.py` executes the entries.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from labkit._internal.names import ReadScenario, RouteFault


@dataclass(frozen=True)
class FaultAppearance:
    """How a replay shows a fault. `description` is a sentence such as "{} is dead", with {} for the node's name."""

    description: str
    icon: Literal["plug", "kill", "freeze", "cut", "switch"] = "kill"
    state: Literal["up", "dead", "frozen"] = "up"
    cuts: Literal["", "wires", "everything"] = ""


@dataclass(frozen=True)
class NodeFault:
    """A fault that makes one server unavailable.

    Attributes:
        description: the effect, for the manual and for reports.
        inject: a function of the node's `control`. It returns a SignalTiming, or else calls `mark_effect`.
        heal: the method of `control` that undoes the fault. A run records the healing under this word.
        operation: the word under which a run records the fault, and plots mark it; by default the fault's name.
        capability: the protocol of clusters/capabilities.py that `control` must implement, if any.
        sqlstates: the errors that the fault can cause, besides timeouts and lost or refused connections.
        under_manager: whether `managed-failover` offers the fault under this name.
    """

    description: str
    appearance: FaultAppearance
    inject: Callable[[Any], Any]
    heal: str = "start"
    operation: str = ""
    capability: str = "Killable"
    sqlstates: tuple[str, ...] = ()
    under_manager: bool = True


_DEAD = FaultAppearance("{} is dead", "kill", "dead")
NODE_FAULTS: Mapping[str, NodeFault] = {
    "kill": NodeFault(
        "all processes of the server receive SIGKILL at once",
        _DEAD,
        lambda control: control.kill("tree"),
        under_manager=False,
    ),
    "postmaster": NodeFault(
        "only the postmaster receives SIGKILL, so its backends keep running briefly",
        _DEAD,
        lambda control: control.kill("postmaster"),
        operation="kill-postmaster",
        under_manager=False,
    ),
    "pause": NodeFault(
        "all processes are frozen, and their connections stay open",
        FaultAppearance("{} is unresponsive", "freeze", "frozen"),
        lambda control: control.pause(),
        heal="resume",
        operation="freeze",
        under_manager=False,
    ),
    "isolate": NodeFault(
        "the server keeps running but is partitioned from the network (Docker only)",
        FaultAppearance("{} is isolated from the network", "cut", cuts="everything"),
        lambda control: control.isolate(),
        heal="rejoin_network",
        capability="Isolatable",
        under_manager=False,
    ),
    "switchover": NodeFault(
        "the server shuts down cleanly, after sending all its WAL to the replicas",
        FaultAppearance("{} is shut down cleanly", "switch", "dead"),
        lambda control: control.stop("fast"),
        operation="stop",
        capability="",
        under_manager=False,
    ),
}

# --- failover and durability-matrix -----------------------------------------------------------------------------------


@dataclass(frozen=True, eq=False)
class PrimaryFault(str):
    """A fault of the primary, optionally while replicas are lagging.

    The object is also a string: the fault's name, such as `kill` or `kill-one-behind`.

    Attributes:
        does: the key of NODE_FAULTS to inject.
        behind: how many replicas stop receiving WAL before the fault: none (""), `one` or `all`.
        name: an alias to use as the string, instead of the name that is built from `does` and `behind`.
    """

    does: str
    behind: Literal["", "one", "all"] = ""
    name: str = ""

    def __new__(cls, does: str, behind: str = "", name: str = "") -> PrimaryFault:
        return super().__new__(cls, name or (f"{does}-{behind}-behind" if behind else does))


PRIMARY_FAULTS = (
    *map(PrimaryFault, NODE_FAULTS),
    PrimaryFault("kill", "one"),
    PrimaryFault("kill", "all"),
    PrimaryFault("kill", name="server-killed"),
    PrimaryFault("postmaster", name="postmaster-killed"),
    PrimaryFault("pause", name="host-silent"),  # Under an HA manager, this name also pauses the agent and cuts links.
)

# --- managed-failover -------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class FaultType:
    """A fault under an HA manager. `ManagedCluster.inject_fault` performs its actions, and `heal` undoes them.

    Attributes:
        description: one sentence that explains the fault to the user.
        server: the key of NODE_FAULTS to inject into PostgreSQL, if any.
        agent, store, links: what the fault does to the manager's process on the node, to the DCS, and to the network.
            Empty if it leaves that component alone.
        to: the role of the node that the fault targets. If the fault targets no node, the role of the node to observe.
        unit: the unit of the fault's size, such as `ms` for a delay; empty if the fault has no size.
        default_amount, max_amount: the size if the user gives none, and the largest allowed size, in `unit`.
        appearance: by default, that of `server`.
    """

    description: str
    server: str = ""
    agent: Literal["", "kill", "pause"] = ""
    store: Literal["", "kill"] = ""
    links: Literal["", "cut", "slow", "lossy"] = ""
    to: Literal["primary", "replica"] = "primary"
    unit: str = ""
    default_amount: float = 0
    max_amount: float = 0
    appearance: FaultAppearance | None = None

    @property
    def leaves_postgres_running(self) -> bool:
        """Whether PostgreSQL keeps running during the fault, so that a failover would be a false positive."""
        return not self.server

    @property
    def is_healed_by_manager(self) -> bool:
        """Whether the fault only ends the server. Restarting the server is then the manager's job."""
        return bool(self.server) and NODE_FAULTS[self.server].heal == "start" and not self.agent

    @property
    def required_components(self) -> list[str]:
        """The components that a manager must have for this fault to be injected.

        A fault such as `node-killed` hits both the server and the manager's agent. It does not require an agent: under
        a manager that has none, it hits only the server.
        """
        return [part for part in ("server" if self.server else "agent", "store", "links") if getattr(self, part)]


FAULT_TYPES: Mapping[str, FaultType] = {
    "postgres-killed": FaultType("PostgreSQL on the primary is killed; its HA agent stays up", server="kill"),
    "node-killed": FaultType(
        "PostgreSQL and the HA agent on the primary are killed together; the host stays up and refuses connections",
        server="kill",
        agent="kill",
        appearance=FaultAppearance("{} is dead, and so is its agent", "plug", "dead"),
    ),
    "host-silent": FaultType(
        "the primary's host stops responding to clients and other nodes; connections hang instead of being refused",
        server="pause",
        agent="pause",
        links="cut",
    ),
    "agent-killed": FaultType(
        "the primary's HA agent is killed; PostgreSQL keeps running",
        agent="kill",
        appearance=FaultAppearance("The agent of {} is dead"),
    ),
    "agent-paused": FaultType(
        "the primary's HA agent is paused for the given time; PostgreSQL keeps running",
        agent="pause",
        unit="s",
        default_amount=30,
        max_amount=3600,
        appearance=FaultAppearance("The agent of {} is paused", "freeze"),
    ),
    "store-gone": FaultType(
        "every member of the manager's DCS is killed",
        store="kill",
        appearance=FaultAppearance("The manager's DCS is down", "plug"),
    ),
    "primary-cut-off": FaultType(
        "the primary is partitioned from the replicas and the DCS; clients can still reach it",
        links="cut",
        appearance=FaultAppearance("{} is partitioned from its replicas, not from its clients", "cut", cuts="wires"),
    ),
    "replica-cut-off": FaultType(
        "a replica is partitioned from the other nodes and the DCS",
        links="cut",
        to="replica",
        appearance=FaultAppearance("{} is partitioned from the other nodes", "cut", cuts="wires"),
    ),
    "slow-link": FaultType(
        "the primary's traffic to and from the replicas and the DCS is delayed by the given time",
        links="slow",
        unit="ms",
        default_amount=200,
        max_amount=60_000,
        appearance=FaultAppearance("The links of {} are slow", "switch"),
    ),
    "lossy-link": FaultType(
        "the given share of the connections between the primary, the replicas and the DCS breaks every second",
        links="lossy",
        unit="%",
        default_amount=20,
        max_amount=100,
        appearance=FaultAppearance("The links of {} fail repeatedly", "cut"),
    ),
    **{name: FaultType(fault.description, server=name) for name, fault in NODE_FAULTS.items() if fault.under_manager},
}


def find_appearance(name: str) -> FaultAppearance:
    """Return the appearance of a fault that a trial has recorded, such as `kill-one-behind` or `slow-link-200ms`."""
    known = {str(fault): NODE_FAULTS[fault.does].appearance for fault in PRIMARY_FAULTS}
    known |= {key: kind.appearance or NODE_FAULTS[kind.server].appearance for key, kind in FAULT_TYPES.items()}
    if prefixes := [key for key in known if name.startswith(key)]:
        return known[max(prefixes, key=len)]
    return FaultAppearance("The operator is in control of the servers", "switch")


# --- routing and read-consistency -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Scenario:
    """A fault that an experiment holds for a while under load.

    `label` is its phrase in reports. `does` is the key of NODE_FAULTS to inject, if any, and `to` the target's role.
    """

    description: str
    label: str
    does: str = ""
    to: Literal["primary", "replica"] = "replica"


_BUILTIN_FAILOVER = "the primary is killed, and labkit promotes a replica"
ROUTE_FAULTS: Mapping[RouteFault, Scenario] = {
    "killed": Scenario(
        "a replica is killed, and restarted after `trouble_s` seconds", "a replica is killed and restarted", "kill"
    ),
    "paused": Scenario("a replica's processes are frozen for `trouble_s` seconds", "a replica hangs", "pause"),
    "behind": Scenario("a replica's WAL replay is paused for `behind_s` seconds", "a replica is behind"),
    "failover": Scenario(_BUILTIN_FAILOVER, "built-in failover", "kill", "primary"),
    "patroni-failover": Scenario(
        "the primary is killed, and Patroni promotes a replica", "failover by Patroni", "kill", "primary"
    ),
}
READ_SCENARIOS: Mapping[ReadScenario, Scenario] = {
    "steady": Scenario("no fault is injected", "steady"),
    "replica-behind": Scenario("a replica stops receiving WAL but keeps serving reads", "While a replica lagged"),
    "replay-held": Scenario(
        "a query on a replica holds a lock that blocks WAL replay", "While a replica's replay was blocked"
    ),
    "replica-dies": Scenario("a replica is killed and restarted", "When a replica died", "kill"),
    "failover": Scenario(_BUILTIN_FAILOVER, "During a failover", "kill", "primary"),
}
