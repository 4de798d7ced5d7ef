"""The tables of experiments, parameters and faults in docs/experiments.md."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from typing import get_args

from generate.declarations import load_experiments
from generate.markdown import format_table, join_words
from generate.regions import Renderers
from labkit._internal.names import ReadScenario, RouteFault
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.promotion_crash.findings import CAUSE_DESCRIPTIONS
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.ha.failover.fault_spec import FAULTS, Injection, PrimaryFault
from labkit.ha.managers.fault_types import FAULT_TYPES, ManagedFault
from labkit.kit.parameters.base import Parameters

_COMMON = ("provider", "cluster", "replicas", "keep_cluster", "seed", "run_id")
_READ_LOAD = ("users", "workloads", "workload", "vus", "connections", "duration_s", "rounds", "warmup_s")

_EXTRA_PARAMETERS: Mapping[str, tuple[str, ...]] = {
    "read-scaling": ("arms", "rate", "hit_ratio"),
    "cpu-budget": ("budgets",),
    "max-throughput": ("precision",),
    "concurrency-sweep": ("step_s",),
    "streaming-replication": ("slot_keep_mb",),
    "service": ("pool_sizes", "generator"),
    "routing": ("troubles", "trials"),
    "failover": ("behind_s", "accept_data_loss", "rejoin"),
    "durability-matrix": ("resume",),
}
"""The parameters that an experiment's table lists after its `key_parameters`."""

_CHOICES_EXPLAINED_IN_TEXT = {"arm", "arms", "fault", "faults", "policies", "routes", "scenarios", "troubles"}

_INJECTIONS: Mapping[Injection, str] = {
    "kill": "all processes of the server receive SIGKILL at once",
    "postmaster": "only the postmaster receives SIGKILL, so its backends keep running briefly",
    "pause": "all processes are frozen, and their connections stay open",
    "isolate": "the server keeps running but is partitioned from the network (Docker only)",
    "switchover": "the server shuts down cleanly, after sending all its WAL to the replicas",
}
_LAGGING_REPLICAS = {"one": "one replica receives", "all": "the replicas receive"}
_ROUTING_FAULTS: Mapping[RouteFault, str] = {
    "killed": "a replica is killed, and restarted after `trouble_s` seconds",
    "paused": "a replica's processes are frozen for `trouble_s` seconds",
    "behind": "a replica's WAL replay is paused for `behind_s` seconds",
    "failover": "the primary is killed, and labkit promotes a replica",
    "patroni-failover": "the primary is killed, and Patroni promotes a replica",
}
_READ_SCENARIOS: Mapping[ReadScenario, str] = {
    "steady": "no fault is injected",
    "replica-behind": "a replica stops receiving WAL but keeps serving reads",
    "replay-held": "a query on a replica holds a lock that blocks WAL replay",
    "replica-dies": "a replica is killed and restarted",
    "failover": "the primary is killed, and labkit promotes a replica",
}


def _tabulate_experiments() -> str:
    rows = [
        (f"[{experiment.name}](#{experiment.name})", experiment.question, experiment.duration)
        for experiment in load_experiments()
    ]
    return format_table(("experiment", "question", "takes about"), rows)


def _describe_parameter(parameters: type[Parameters], name: str) -> tuple[str, str, str]:
    """Return the table cells of a parameter: its name, its default, and its meaning with the remaining choices."""
    field = parameters.model_fields[name]
    text = str(field.default).lower() if isinstance(field.default, bool) else str(field.default)
    defaults = text.split(",") if text else []
    meaning = str(field.description).replace("*", r"\*")
    mentioned = {*defaults, *re.findall(r"[\w-]+", meaning)}
    others = [f"`{choice}`" for choice in parameters.choices().get(name, ()) if choice not in mentioned]
    if others and name not in _CHOICES_EXPLAINED_IN_TEXT:
        meaning += f" (other values: {', '.join(others)})"
    return f"`{name}`", ", ".join(f"`{value}`" for value in defaults), meaning


def _tabulate_parameters(parameters: type[Parameters], names: Iterable[str]) -> str:
    return format_table(("parameter", "default", "meaning"), [_describe_parameter(parameters, name) for name in names])


def _tabulate_own_parameters(experiment: Experiment) -> str:
    """Tabulate an experiment's main parameters, except those whose row is already in a table of shared parameters."""
    shared = {_describe_parameter(ReadScaling, name) for name in (*_COMMON, *_READ_LOAD)}
    names = dict.fromkeys((*experiment.key_parameters, *_EXTRA_PARAMETERS.get(experiment.name, ())))
    own = [name for name in names if _describe_parameter(experiment.parameters, name) not in shared]
    return _tabulate_parameters(experiment.parameters, own)


def _tabulate_faults(effects: Iterable[tuple[str, str]]) -> str:
    """Tabulate (name, effect) pairs. Names with the same effect are aliases, and share a row."""
    names: dict[str, list[str]] = {}
    for name, effect in effects:
        names.setdefault(effect, []).append(f"`{name}`")
    return format_table(("fault", "effect"), [(join_words(aliases, "or"), effect) for effect, aliases in names.items()])


def _describe_primary_fault(fault: PrimaryFault) -> str:
    if fault.behind:
        return f"{_LAGGING_REPLICAS[fault.behind]} no WAL for `behind_s` seconds, and then `{fault.does}` is injected"
    return _INJECTIONS[fault.does]


RENDERERS: Renderers = {
    "experiments": _tabulate_experiments,
    "common parameters": lambda: _tabulate_parameters(ReadScaling, _COMMON),
    "read load parameters": lambda: _tabulate_parameters(ReadScaling, _READ_LOAD),
    **{
        f"parameters of {experiment.name}": functools.partial(_tabulate_own_parameters, experiment)
        for experiment in load_experiments()
    },
    "primary faults": lambda: _tabulate_faults((fault, _describe_primary_fault(fault)) for fault in FAULTS),
    "managed faults": lambda: _tabulate_faults(
        (str(ManagedFault.parse(name)), kind.description) for name, kind in FAULT_TYPES.items()
    ),
    "routing faults": lambda: _tabulate_faults((name, _ROUTING_FAULTS[name]) for name in get_args(RouteFault)),
    "read scenarios": lambda: _tabulate_faults((name, _READ_SCENARIOS[name]) for name in get_args(ReadScenario)),
    "promotion faults": lambda: _tabulate_faults(CAUSE_DESCRIPTIONS.items()),
}
