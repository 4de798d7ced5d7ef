"""What every manager declares about itself before it is loaded: its presets, and what each of them promises.

Imports neither psycopg nor docker: parameters ask here.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, get_args

from labkit._internal import names
from labkit._internal.replication import Replication
from labkit._internal.units import count
from labkit.errors import BadInput

DEFAULT, FASTEST = "default", "fastest"
FENCED = "-fenced"
"""Ends the name of a preset that is another one with a fence, for the manager that has none unless it is given one."""
Part = Literal["server", "agent", "store", "links"]
"""Servers that labkit may kill, a program for each node, what holds the manager's knowledge, relays between them."""
_PERIODS = {"loop_wait": 1, "health_check_period": 0.001, "monitor_interval_secs": 1, "child_nodes_check_interval": 1}
"""Timings that say how often a manager looks -> their unit in seconds."""


@dataclass(frozen=True)
class Preset:
    """Timings of a manager, by the manager's own names and in its own units.

    Attributes:
        promises: fault -> the shortest and the longest outage in seconds that the manager's documentation, or the
            source named in `source`, gives for these timings. Empty where nothing is promised.
        phases: fault -> phase -> the same for the time from the fault to the end of that phase.
    """

    timings: Mapping[str, int] = field(default_factory=dict)
    promises: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    source: str = ""
    phases: Mapping[str, Mapping[names.Phase, tuple[float, float]]] = field(default_factory=dict)

    @property
    def cycle_s(self) -> float:
        """The longest time between two of the manager's checks."""
        return max(self.timings.get(name, 0) * unit_s for name, unit_s in _PERIODS.items())


@dataclass(frozen=True)
class DeclaredManager:
    """What a manager declares about itself.

    Attributes:
        title: as people write it.
        presets: by name; `default` is what one gets who sets nothing, `fastest` what it accepts at the least.
        least: timing -> the smallest value that it accepts.
        majors: PostgreSQL's versions that it is packaged for; empty: any that labkit runs.
        store: what holds its knowledge: etcd, a monitor, the database itself.
        rule: says what is wrong with timings that are each allowed by themselves; empty if nothing is.
        waits: says why commits cannot wait for these of so many replicas; empty if they can.
        lacks: part -> why no fault can be done to it.
        grows: a cluster that it has can be given more replicas, and other settings.
    """

    name: names.Manager
    title: str
    store: str
    presets: Mapping[str, Preset]
    least: Mapping[str, int] = field(default_factory=dict)
    majors: tuple[int, ...] = ()
    rule: Callable[[Mapping[str, int]], str] | None = None
    waits: Callable[[Replication, int], str] = lambda _mode, _replicas: ""
    lacks: Mapping[Part, str] = field(default_factory=dict)
    grows: bool = False

    def timings(self, preset: str = DEFAULT, changed: Mapping[str, int] | None = None) -> dict[str, int]:
        """The timings of a preset, with some changed. Raises BadInput naming everything that is invalid."""
        if preset not in self.presets:
            raise BadInput(f"preset: {self.title} has no {preset!r}; there are: {', '.join(self.presets)}")
        found = dict(self.presets[preset].timings)
        problems = []
        for name, value in (changed or {}).items():
            if name not in found:
                known = ", ".join(found) or "none"
                problems.append(f"timings: {name!r} is not a timing of {self.title}; there are: {known}")
            elif isinstance(value, bool) or not isinstance(value, int):
                problems.append(f"timings: {name} must be a whole number, not {value!r}")
            elif value < self.least.get(name, 0):
                problems.append(f"timings: {name} is {value}, {self.title} takes {self.least.get(name, 0)} or more")
            else:
                found[name] = value
        if not problems and self.rule and (wrong := self.rule(found)):
            problems.append(f"timings: {wrong}")
        if problems:
            raise BadInput(problems, subject="cluster specification")
        return found


def _patroni_rule(timings: Mapping[str, int]) -> str:
    """Patroni itself would change the values until they fit, and say so in a log (patroni/config.py)."""
    ttl, loop_wait, retry_timeout = timings["ttl"], timings["loop_wait"], timings["retry_timeout"]
    if loop_wait + 2 * retry_timeout <= ttl:
        return ""
    return (
        f"loop_wait + 2 * retry_timeout must not be greater than ttl, and {loop_wait} + 2 * {retry_timeout} is greater "
        f"than {ttl}: raise ttl to {loop_wait + 2 * retry_timeout}, or lower the others"
    )


def _patroni(ttl: int, loop_wait: int, retry_timeout: int, primary_start_timeout: int) -> Preset:
    """With what Patroni's documentation says of these timings.

    primary_start_timeout: "Worst case failover time for primary failure"; ttl: "the length of time before initiation of
    the automatic failover process", which begins again with each loop_wait. How long that takes it does not say.
    """
    again = primary_start_timeout + loop_wait if primary_start_timeout else 0
    return Preset(
        {
            "ttl": ttl,
            "loop_wait": loop_wait,
            "retry_timeout": retry_timeout,
            "primary_start_timeout": primary_start_timeout,
        },
        {"postgres-killed": (0, loop_wait + again)},
        "https://patroni.readthedocs.io/en/latest/dynamic_configuration.html",
        {"node-killed": {"detected": (ttl - loop_wait, ttl)}},
    )


def _pigsty(ttl: int, loop_wait: int, retry_timeout: int, primary_start_timeout: int) -> Preset:
    """A mode of Pigsty's pg_rto_plan, with the best and the worst case of its published phases.

    PostgreSQL killed: detection 0 to loop_wait, restart 0 to primary_start_timeout, detection by a replica 0 to
    loop_wait, lock and promotion 0.1 to 2 s. Node killed: the lease ends after ttl - loop_wait to ttl, then as above.
    The last phase, health checks of its balancer, is left out: writers here find the primary themselves.
    """
    server = 0.1, loop_wait + primary_start_timeout + loop_wait + 2
    node = ttl - loop_wait + 0.1, ttl + loop_wait + 2
    return Preset(
        _patroni(ttl, loop_wait, retry_timeout, primary_start_timeout).timings,
        {"postgres-killed": server, "node-killed": node},
        "https://pigsty.io/docs/concept/ha/failure",
        {
            "postgres-killed": {"detected": (0, loop_wait), "promoted": server},
            "node-killed": {"detected": (ttl - loop_wait, ttl + loop_wait), "promoted": node},
        },
    )


def _pg_auto_failover(
    period: int, timeout: int, retries: int, delay: int, unhealthy: int, demote: int, grace: int, partition: int
) -> Preset:
    """With what its documentation says of these timings, all in ms but the last, which is in s.

    FAQ: a node that is known unavailable is replaced after `unhealthy`, to which "the delay between health checks and
    the retry policy" are added. Configuration: at the promotion it waits for `demote`.
    """
    looks_ms, least_ms = period + retries * delay, unhealthy + demote
    return Preset(
        {
            "health_check_period": period,
            "health_check_timeout": timeout,
            "health_check_max_retries": retries,
            "health_check_retry_delay": delay,
            "node_considered_unhealthy_timeout": unhealthy,
            "primary_demote_timeout": demote,
            "startup_grace_period": grace,
            "network_partition_timeout": partition,
        },
        {"node-killed": (least_ms / 1000, (least_ms + looks_ms) / 1000)},
        "https://pg-auto-failover.readthedocs.io/en/latest/faq.html",
        {"node-killed": {"detected": (unhealthy / 1000, (unhealthy + looks_ms) / 1000)}},
    )


def _pg_auto_failover_waits(mode: Replication, replicas: int) -> str:
    """number_sync_standbys is the k of ANY k, and its monitor refuses a k that all replicas are needed for."""
    if mode.mode == "FIRST":
        return "pg_auto_failover has no FIRST k; it has ANY k"
    if mode.mode == "ANY" and mode.k >= replicas:
        needs = f"pg_auto_failover takes ANY {mode.k} with {count(mode.k + 1, 'replica')} or more, there "
        return f"{needs}{'is' if replicas == 1 else 'are'} {replicas}: writes must go on when one fails"
    return ""


def _repmgr(monitor_interval_secs: int, reconnect_attempts: int, reconnect_interval: int) -> Preset:
    """With what repmgr's documentation says of these timings.

    The primary is looked at every monitor_interval_secs, then reconnect_attempts times "before initiating a failover",
    with "an interval of reconnect_interval seconds between each reconnection attempt"; the promotion may take
    promote_check_timeout, 60 s. Without a fence (`_fenced`) an old primary that was only cut off takes writes beside
    the new one. repmgr brings none back by itself.
    """
    waited = max(0, reconnect_attempts - 1) * reconnect_interval
    noticed = waited, monitor_interval_secs + waited
    bounds = waited, noticed[1] + 60
    return Preset(
        {
            "monitor_interval_secs": monitor_interval_secs,
            "reconnect_attempts": reconnect_attempts,
            "reconnect_interval": reconnect_interval,
        },
        {"postgres-killed": bounds, "node-killed": bounds},
        "https://www.repmgr.org/docs/current/repmgrd-basic-configuration.html",
        {"postgres-killed": {"detected": noticed}, "node-killed": {"detected": noticed}},
    )


def _fenced(preset: Preset, check_s: int, timeout_s: int, sender_ms: int) -> Preset:
    """With the fence of repmgr's manual, "Monitoring standby disconnections on the primary node".

    The primary's repmgrd looks at pg_stat_replication every `check_s`, and stops its server when no replica has been
    there for `timeout_s`. A silent replica stays there for PostgreSQL's wal_sender_timeout. The replicas do not wait
    for the fence: the three together must be shorter than a failover.
    """
    fence = {
        "child_nodes_check_interval": check_s,
        "child_nodes_disconnect_timeout": timeout_s,
        "wal_sender_timeout": sender_ms,
    }
    return replace(preset, timings={**preset.timings, **fence})


_REPMGR_DEFAULT = _repmgr(monitor_interval_secs=2, reconnect_attempts=6, reconnect_interval=10)
# It takes no attempt at all too, and is no faster then: the one attempt follows the first failure at once.
_REPMGR_FASTEST = _repmgr(monitor_interval_secs=1, reconnect_attempts=1, reconnect_interval=0)

LABKIT = DeclaredManager(
    "labkit",
    "labkit's own steps",
    "one watcher of all nodes",
    {
        # How often the primary is asked, and how long an answer may take. One that gives none is asked again over a new
        # connection, which gets as long again.
        DEFAULT: Preset({"interval_ms": 20, "patience_ms": 1000}),
        FASTEST: Preset({"interval_ms": 5, "patience_ms": 100}),
    },
    least={"interval_ms": 5, "patience_ms": 100},
    lacks={"agent": "labkit's own steps have one watcher for all nodes"},
)
PATRONI = DeclaredManager(
    "patroni",
    "Patroni",
    "etcd",
    {
        DEFAULT: _patroni(30, 10, 10, 300),
        FASTEST: _patroni(20, 1, 3, 0),
        "pigsty-fast": _pigsty(20, 5, 5, 15),
        "pigsty-norm": _pigsty(30, 5, 10, 25),
        "pigsty-safe": _pigsty(60, 10, 20, 45),
        "pigsty-wide": _pigsty(120, 20, 30, 95),
    },
    least={"ttl": 20, "loop_wait": 1, "retry_timeout": 3},
    rule=_patroni_rule,
)
PG_AUTO_FAILOVER = DeclaredManager(
    "pg_auto_failover",
    "pg_auto_failover",
    "a monitor",
    {
        DEFAULT: _pg_auto_failover(5000, 5000, 2, 2000, 20_000, 30_000, 10_000, 20),
        # It takes 1 ms for everything. But a node reports once a second, and not at all while its server is restarted:
        # below 3 s replicas would be passed over in an election for that. primary_demote_timeout is what an old primary
        # has to stop itself, and may be less than it needs: cut off, the old one may still take writes when the new
        # one does.
        FASTEST: _pg_auto_failover(1000, 1000, 1, 500, 3000, 2000, 1000, 2),
    },
    least=dict.fromkeys(_pg_auto_failover(1, 1, 1, 1, 1, 1, 1, 1).timings, 1),
    majors=(15,),
    waits=_pg_auto_failover_waits,
)
REPMGR = DeclaredManager(
    "repmgr",
    "repmgr",
    "the database",
    {
        DEFAULT: _REPMGR_DEFAULT,
        FASTEST: _REPMGR_FASTEST,
        DEFAULT + FENCED: _fenced(_REPMGR_DEFAULT, check_s=5, timeout_s=30, sender_ms=10_000),
        FASTEST + FENCED: _fenced(_REPMGR_FASTEST, check_s=1, timeout_s=1, sender_ms=2000),
    },
    least={"monitor_interval_secs": 1, "child_nodes_check_interval": 1, "wal_sender_timeout": 1},
    majors=(15,),
    lacks={"store": "repmgr keeps what it knows in the database itself"},
    grows=True,
)
EXTERNAL = DeclaredManager(
    "external",
    "the servers' own manager",
    "unknown",
    {DEFAULT: Preset()},
    lacks=dict.fromkeys(get_args(Part), "labkit does nothing to somebody else's servers"),
)

DECLARED = {each.name: each for each in (LABKIT, PATRONI, PG_AUTO_FAILOVER, REPMGR, EXTERNAL)}
assert tuple(DECLARED) == get_args(names.Manager)
