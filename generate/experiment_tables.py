"""The tables of experiments, parameters and faults in docs/experiments.md."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping, Sequence

from generate.declarations import load_experiments
from generate.markdown import format_table, join_words
from generate.regions import Renderers
from labkit._internal.faults import FAULT_TYPES, NODE_FAULTS, PRIMARY_FAULTS, READ_SCENARIOS, ROUTE_FAULTS, PrimaryFault
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.promotion_crash.findings import CAUSE_DESCRIPTIONS
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.ha.managers.fault_types import ManagedFault
from labkit.kit.parameters.base import Parameters

_COMMON = ("provider", "cluster", "replicas", "keep_cluster", "seed", "run_id")
_READ_LOAD = ("users", "workloads", "workload", "vus", "connections", "duration_s", "rounds", "warmup_s")
_OTHER_COMMON = ("fail_if", "timeout_s", "sample_interval_s")
_OTHER_READ_LOAD = ("locale", "define", "setup", "processes", "think_s", "repeat_disturbed")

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

_LAGGING_REPLICAS = {"one": "one replica receives", "all": "the replicas receive"}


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


def _tabulate_parameters(parameters: type[Parameters], names: Iterable[str], others: Sequence[str]) -> str:
    """Tabulate the parameters in `names`, and list the names in `others` below the table."""
    table = format_table(("parameter", "default", "meaning"), [_describe_parameter(parameters, name) for name in names])
    return f"{table}\n\nAlso: {', '.join(f'`{name}`' for name in others)}." if others else table


def _tabulate_own_parameters(experiment: Experiment) -> str:
    """Tabulate an experiment's main parameters and name the others. Omit what the section on shared parameters has."""
    shared = {_describe_parameter(ReadScaling, name) for name in (*_COMMON, *_READ_LOAD)}
    names = dict.fromkeys((*experiment.key_parameters, *_EXTRA_PARAMETERS.get(experiment.name, ())))
    own = [name for name in names if _describe_parameter(experiment.parameters, name) not in shared]
    listed = {*_COMMON, *_READ_LOAD, *_OTHER_COMMON, *_OTHER_READ_LOAD, *own}
    others = [name for name in experiment.parameters.model_fields if name not in listed]
    return _tabulate_parameters(experiment.parameters, own, others)


def _tabulate_faults(effects: Iterable[tuple[str, str]]) -> str:
    """Tabulate (name, effect) pairs. Names with the same effect are aliases, and share a row."""
    names: dict[str, list[str]] = {}
    for name, effect in effects:
        names.setdefault(effect, []).append(f"`{name}`")
    return format_table(("fault", "effect"), [(join_words(aliases, "or"), effect) for effect, aliases in names.items()])


def _describe_primary_fault(fault: PrimaryFault) -> str:
    if fault.behind:
        return f"{_LAGGING_REPLICAS[fault.behind]} no WAL for `behind_s` seconds, and then `{fault.does}` is injected"
    return NODE_FAULTS[fault.does].description


RENDERERS: Renderers = {
    "experiments": _tabulate_experiments,
    "common parameters": lambda: _tabulate_parameters(ReadScaling, _COMMON, _OTHER_COMMON),
    "read load parameters": lambda: _tabulate_parameters(ReadScaling, _READ_LOAD, _OTHER_READ_LOAD),
    **{
        f"parameters of {experiment.name}": functools.partial(_tabulate_own_parameters, experiment)
        for experiment in load_experiments()
    },
    "primary faults": lambda: _tabulate_faults((fault, _describe_primary_fault(fault)) for fault in PRIMARY_FAULTS),
    "managed faults": lambda: _tabulate_faults(
        (str(ManagedFault.parse(name)), kind.description) for name, kind in FAULT_TYPES.items()
    ),
    "routing faults": lambda: _tabulate_faults((name, fault.description) for name, fault in ROUTE_FAULTS.items()),
    "read scenarios": lambda: _tabulate_faults((name, fault.description) for name, fault in READ_SCENARIOS.items()),
    "promotion faults": lambda: _tabulate_faults(CAUSE_DESCRIPTIONS.items()),
}
