"""The tables of experiments, parameters and faults in docs/experiments.md."""

import functools
import re
from collections.abc import Iterable, Mapping, Sequence

from generate.declarations import load_experiments
from generate.markdown import format_table, join_words
from generate.regions import Renderers
from labkit._internal.faults import FAULT_TYPES, NODE_FAULTS, PRIMARY_FAULTS, READ_SCENARIOS, ROUTE_FAULTS, PrimaryFault
from labkit.experiments.experiment_declaration import Experiment
from labkit.experiments.read_scaling.parameters import ReadScaling
from labkit.kit.parameters.base import Parameters
from labkit.managers.fault_types import ManagedFault

_COMMON = ("provider", "cluster", "replicas", "keep_cluster", "seed", "run_id")
_READ_LOAD = ("users", "workloads", "workload", "hit_ratio", "vus", "connections", "duration_s", "rounds", "warmup_s")
_OTHER_COMMON = ("fail_if", "timeout_s", "sample_interval_s")
_OTHER_READ_LOAD = ("locale", "define", "setup", "processes", "think_s", "repeat_disturbed")

_TABULATED: Mapping[str, tuple[str, ...]] = {
    "read-scaling": ("arms", "rate"),
    "failover": ("behind_s", "accept_data_loss", "rejoin"),
}
"""The homework's experiments, which get a table -> the parameters that it lists after their `key_parameters`."""

_CHOICES_EXPLAINED_IN_TEXT = {"arms", "fault"}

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
    """Name an experiment's parameters, except the shared ones. For `_TABULATED`, put the main ones in a table."""
    shared_names = {*_COMMON, *_READ_LOAD, *_OTHER_COMMON, *_OTHER_READ_LOAD}
    own = [name for name in experiment.parameters.model_fields if name not in shared_names]
    if experiment.name not in _TABULATED:
        key_first = sorted(own, key=lambda name: name not in experiment.key_parameters)
        return f"Parameters: {', '.join(f'`{name}`' for name in key_first)}."
    main = [name for name in dict.fromkeys((*experiment.key_parameters, *_TABULATED[experiment.name])) if name in own]
    return _tabulate_parameters(experiment.parameters, main, [name for name in own if name not in main])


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
}
