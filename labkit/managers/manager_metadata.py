"""Static descriptions of the HA managers: their timing presets, documented failover times and unsupported features.

Parameter validation reads this module, so it must not import psycopg, docker or the managers themselves.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, get_args

from labkit._internal import names
from labkit._internal.number_formatting import format_quantity
from labkit._internal.sync_replication_setting import SyncReplicationSetting
from labkit.errors import BadInput

DEFAULT_PRESET, FASTEST_PRESET = "default", "fastest"
FENCED_SUFFIX = "-fenced"
"""The name suffix of presets that add fencing. Only repmgr has such presets, because it does not fence by default."""
Component = Literal["server", "agent", "store", "links"]
"""The targets of a fault: PostgreSQL servers, the manager's agent on each node, its DCS, and the relays between them.
"""
_CHECK_INTERVAL_UNITS = {
    "loop_wait": 1,
    "health_check_period": 0.001,
    "monitor_interval_secs": 1,
    "child_nodes_check_interval": 1,
}
"""The settings that say how often a manager checks the nodes, each with the factor that converts it to seconds."""


@dataclass(frozen=True)
class TimingPreset:
    """A set of timings for one manager, with that manager's own setting names and units.

    Attributes:
        promises: the documented minimum and maximum outage in seconds for each fault, as published at `source`.
            Empty if no bounds are documented.
        phases: the documented minimum and maximum time from each fault to the end of each failover phase.
    """

    timings: Mapping[str, int] = field(default_factory=dict)
    promises: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    source: str = ""
    phases: Mapping[str, Mapping[names.FailoverPhase, tuple[float, float]]] = field(default_factory=dict)

    @property
    def check_interval_s(self) -> float:
        """The time between two of the manager's health checks. If it has several kinds of check, the longest time."""
        return max(self.timings.get(name, 0) * unit_s for name, unit_s in _CHECK_INTERVAL_UNITS.items())


@dataclass(frozen=True)
class ManagerMetadata:
    """The static description of an HA manager.

    Attributes:
        title: the display name.
        presets: name -> a set of timings. `default` has the manager's defaults, `fastest` the shortest that it accepts.
        min_timings: timing -> its minimum value.
        store: where the manager keeps its state: etcd, a monitor, or the database itself.
        why_timings_invalid: a function that checks the combination of timings, and returns the problem or "".
        why_sync_unsupported: a function that checks a synchronous replication setting for a number of replicas, and
            returns the problem or "".
        missing_components: the components that this manager does not have, each with an explanation for error messages.
            Faults that need such a component are refused.
        can_grow: whether an existing cluster can be given more replicas and different settings.
    """

    name: names.Manager
    title: str
    store: str
    presets: Mapping[str, TimingPreset]
    min_timings: Mapping[str, int] = field(default_factory=dict)
    why_timings_invalid: Callable[[Mapping[str, int]], str] | None = None
    why_sync_unsupported: Callable[[SyncReplicationSetting, int], str] = lambda _mode, _replicas: ""
    missing_components: Mapping[str, str] = field(default_factory=dict)
    can_grow: bool = False

    def resolve_timings(self, preset: str = DEFAULT_PRESET, changed: Mapping[str, int] | None = None) -> dict[str, int]:
        """Return a preset's timings with `changed` applied. Raises BadInput, listing every invalid value."""
        if preset not in self.presets:
            raise BadInput(f"preset: {self.title} has no {preset!r}; there are: {', '.join(self.presets)}")
        values = dict(self.presets[preset].timings)
        problems = []
        for name, value in (changed or {}).items():
            if name not in values:
                valid_names = ", ".join(values) or "none"
                problems.append(f"timings: {name!r} is not a timing of {self.title}; there are: {valid_names}")
            elif isinstance(value, bool) or not isinstance(value, int):
                problems.append(f"timings: {name} must be a whole number, not {value!r}")
            elif value < self.min_timings.get(name, 0):
                problems.append(
                    f"timings: {name} is {value}, {self.title} needs {self.min_timings.get(name, 0)} or more"
                )
            else:
                values[name] = value
        if not problems and self.why_timings_invalid and (problem := self.why_timings_invalid(values)):
            problems.append(f"timings: {problem}")
        if problems:
            raise BadInput(problems, subject="cluster specification")
        return values


def _validate_patroni_timings(timings: Mapping[str, int]) -> str:
    """Return why Patroni would not use these timings as given, or "" if it would.

    Patroni itself only logs a message and adjusts them (patroni/config.py).
    """
    ttl, loop_wait, retry_timeout = timings["ttl"], timings["loop_wait"], timings["retry_timeout"]
    if loop_wait + 2 * retry_timeout <= ttl:
        return ""
    return (
        f"loop_wait + 2 * retry_timeout must not be greater than ttl, and {loop_wait} + 2 * {retry_timeout} is greater "
        f"than {ttl}: raise ttl to {loop_wait + 2 * retry_timeout}, or lower the others"
    )


def _build_patroni_preset(ttl: int, loop_wait: int, retry_timeout: int, primary_start_timeout: int) -> TimingPreset:
    """Build a Patroni preset, with the failover times that Patroni's documentation states.

    If PostgreSQL is killed, the longest outage is the "Worst case failover time for primary failure" given under
    primary_start_timeout. If the whole node dies, only the detection time is documented: ttl is "the length of time
    before initiation of the automatic failover process", and the leader renews its lease every loop_wait. The
    documentation does not say how long the failover itself takes.
    """
    restart_s = primary_start_timeout + loop_wait if primary_start_timeout else 0
    return TimingPreset(
        {
            "ttl": ttl,
            "loop_wait": loop_wait,
            "retry_timeout": retry_timeout,
            "primary_start_timeout": primary_start_timeout,
        },
        {"postgres-killed": (0, loop_wait + restart_s)},
        "https://patroni.readthedocs.io/en/latest/dynamic_configuration.html",
        {"node-killed": {"detected": (ttl - loop_wait, ttl)}},
    )


def _build_pigsty_preset(ttl: int, loop_wait: int, retry_timeout: int, primary_start_timeout: int) -> TimingPreset:
    """Build a Patroni preset from one of the `pg_rto_plan` modes of the PostgreSQL distribution Pigsty.

    Pigsty publishes a best and a worst case for each phase of a failover. The preset's shortest failover time is the
    sum of the best cases, and its longest is the sum of the worst cases.

    If PostgreSQL is killed, detection takes up to loop_wait, and the restart attempt up to primary_start_timeout. If
    the node is killed, its leader lease expires between (ttl - loop_wait) and ttl seconds later. In both cases a
    replica notices within loop_wait that there is no leader, and needs 0.1 to 2 s to take the leader lock and promote.
    Pigsty's last phase, the load balancer's health checks, is omitted: labkit's writers find the primary themselves.
    """
    postgres_killed_s = 0.1, loop_wait + primary_start_timeout + loop_wait + 2
    node_killed_s = ttl - loop_wait + 0.1, ttl + loop_wait + 2
    return TimingPreset(
        _build_patroni_preset(ttl, loop_wait, retry_timeout, primary_start_timeout).timings,
        {"postgres-killed": postgres_killed_s, "node-killed": node_killed_s},
        "https://pigsty.io/docs/concept/ha/failure",
        {
            "postgres-killed": {"detected": (0, loop_wait), "promoted": postgres_killed_s},
            "node-killed": {"detected": (ttl - loop_wait, ttl + loop_wait), "promoted": node_killed_s},
        },
    )


def _build_pg_auto_failover_preset(
    period: int, timeout: int, retries: int, delay: int, unhealthy: int, demote: int, grace: int, partition: int
) -> TimingPreset:
    """Build a pg_auto_failover preset, with the failover times that its documentation states.

    The arguments are the settings in the dictionary below; `partition` is in seconds, the others are in milliseconds.
    According to the FAQ, an unavailable node is replaced after node_considered_unhealthy_timeout plus "the delay
    between health checks and the retry policy". According to the configuration reference, the promotion then waits for
    primary_demote_timeout.
    """
    checks_ms, min_outage_ms = period + retries * delay, unhealthy + demote
    return TimingPreset(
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
        {"node-killed": (min_outage_ms / 1000, (min_outage_ms + checks_ms) / 1000)},
        "https://pg-auto-failover.readthedocs.io/en/latest/faq.html",
        {"node-killed": {"detected": (unhealthy / 1000, (unhealthy + checks_ms) / 1000)}},
    )


def _validate_pg_auto_failover_sync(mode: SyncReplicationSetting, replicas: int) -> str:
    """Return why pg_auto_failover does not support this synchronous replication setting; empty if it does.

    number_sync_standbys is the k of ANY k, and the monitor rejects a k that needs every replica.
    """
    if mode.mode == "FIRST":
        return "pg_auto_failover has no FIRST k; use ANY k"
    if mode.mode == "ANY" and mode.k >= replicas:
        requirement = (
            f"pg_auto_failover takes ANY {mode.k} with {format_quantity(mode.k + 1, 'replica')} or more, there "
        )
        return f"{requirement}{'is' if replicas == 1 else 'are'} {replicas}: writes must continue when one fails"
    return ""


def _build_repmgr_preset(monitor_interval_secs: int, reconnect_attempts: int, reconnect_interval: int) -> TimingPreset:
    """Build a repmgr preset, with the failover times that repmgr's documentation states.

    repmgrd checks the primary every monitor_interval_secs, then retries reconnect_attempts times "before initiating a
    failover", with "an interval of reconnect_interval seconds between each reconnection attempt". The promotion may
    take promote_check_timeout, 60 s. Without fencing (`_add_repmgr_fencing`), a partitioned old primary keeps accepting
    writes alongside the new one. repmgr never rejoins an old primary automatically.
    """
    retries_s = max(0, reconnect_attempts - 1) * reconnect_interval
    detection = retries_s, monitor_interval_secs + retries_s
    bounds = retries_s, detection[1] + 60
    return TimingPreset(
        {
            "monitor_interval_secs": monitor_interval_secs,
            "reconnect_attempts": reconnect_attempts,
            "reconnect_interval": reconnect_interval,
        },
        {"postgres-killed": bounds, "node-killed": bounds},
        "https://www.repmgr.org/docs/current/repmgrd-basic-configuration.html",
        {"postgres-killed": {"detected": detection}, "node-killed": {"detected": detection}},
    )


def _add_repmgr_fencing(preset: TimingPreset, check_s: int, timeout_s: int, sender_ms: int) -> TimingPreset:
    """Add the fencing from repmgr's manual, "Monitoring standby disconnections on the primary node", to a preset.

    The primary's repmgrd checks pg_stat_replication every `check_s`, and stops its server once no replica has been
    listed for `timeout_s`. An unresponsive replica stays listed for `sender_ms` (wal_sender_timeout). The replicas
    promote without waiting for the fencing. To avoid two primaries, the sum of these three times must be less than the
    failover time.
    """
    fence = {
        "child_nodes_check_interval": check_s,
        "child_nodes_disconnect_timeout": timeout_s,
        "wal_sender_timeout": sender_ms,
    }
    return replace(preset, timings={**preset.timings, **fence})


_REPMGR_DEFAULT = _build_repmgr_preset(monitor_interval_secs=2, reconnect_attempts=6, reconnect_interval=10)
# repmgr also accepts reconnect_attempts=0, but that is no faster: the first attempt follows the failure immediately.
_REPMGR_FASTEST = _build_repmgr_preset(monitor_interval_secs=1, reconnect_attempts=1, reconnect_interval=0)

BUILTIN = ManagerMetadata(
    "labkit",
    "labkit's own steps",
    "one watcher of all nodes",
    {
        # `interval_ms` is the time between two queries to the primary, and `patience_ms` is their timeout. After a
        # timeout the watcher tries once to reconnect, with the same timeout.
        DEFAULT_PRESET: TimingPreset({"interval_ms": 20, "patience_ms": 1000}),
        FASTEST_PRESET: TimingPreset({"interval_ms": 5, "patience_ms": 100}),
    },
    min_timings={"interval_ms": 5, "patience_ms": 100},
    missing_components={"agent": "the built-in manager has one watcher for all nodes"},
)
PATRONI = ManagerMetadata(
    "patroni",
    "Patroni",
    "etcd",
    {
        DEFAULT_PRESET: _build_patroni_preset(30, 10, 10, 300),
        FASTEST_PRESET: _build_patroni_preset(20, 1, 3, 0),
        "pigsty-fast": _build_pigsty_preset(20, 5, 5, 15),
        "pigsty-norm": _build_pigsty_preset(30, 5, 10, 25),
        "pigsty-safe": _build_pigsty_preset(60, 10, 20, 45),
        "pigsty-wide": _build_pigsty_preset(120, 20, 30, 95),
    },
    min_timings={"ttl": 20, "loop_wait": 1, "retry_timeout": 3},
    why_timings_invalid=_validate_patroni_timings,
)
PG_AUTO_FAILOVER = ManagerMetadata(
    "pg_auto_failover",
    "pg_auto_failover",
    "a monitor",
    {
        DEFAULT_PRESET: _build_pg_auto_failover_preset(5000, 5000, 2, 2000, 20_000, 30_000, 10_000, 20),
        # pg_auto_failover accepts 1 ms for every timing. But a node reports only once a second, and not at all while
        # its server restarts, so a node_considered_unhealthy_timeout below 3 s would exclude replicas from elections.
        # primary_demote_timeout gives an old primary 2 s to stop itself. That may be too short for a partitioned
        # primary, in which case the old and the new primary both accept writes for a while.
        FASTEST_PRESET: _build_pg_auto_failover_preset(1000, 1000, 1, 500, 3000, 2000, 1000, 2),
    },
    min_timings=dict.fromkeys(_build_pg_auto_failover_preset(1, 1, 1, 1, 1, 1, 1, 1).timings, 1),
    why_sync_unsupported=_validate_pg_auto_failover_sync,
)
REPMGR = ManagerMetadata(
    "repmgr",
    "repmgr",
    "the database",
    {
        DEFAULT_PRESET: _REPMGR_DEFAULT,
        FASTEST_PRESET: _REPMGR_FASTEST,
        DEFAULT_PRESET + FENCED_SUFFIX: _add_repmgr_fencing(_REPMGR_DEFAULT, check_s=5, timeout_s=30, sender_ms=10_000),
        FASTEST_PRESET + FENCED_SUFFIX: _add_repmgr_fencing(_REPMGR_FASTEST, check_s=1, timeout_s=1, sender_ms=2000),
    },
    min_timings={"monitor_interval_secs": 1, "child_nodes_check_interval": 1, "wal_sender_timeout": 1},
    missing_components={"store": "repmgr keeps its state in the database itself"},
    can_grow=True,
)
EXTERNAL = ManagerMetadata(
    "external",
    "the servers' own manager",
    "unknown",
    {DEFAULT_PRESET: TimingPreset()},
    missing_components=dict.fromkeys(get_args(Component), "labkit injects no faults into attached servers"),
)

MANAGER_DECLARATIONS = {manager.name: manager for manager in (BUILTIN, PATRONI, PG_AUTO_FAILOVER, REPMGR, EXTERNAL)}
assert tuple(MANAGER_DECLARATIONS) == get_args(names.Manager)
