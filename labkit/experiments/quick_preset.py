"""The `quick` switch, which applies an experiment's quick.yaml. It only sets other parameters, and is not recorded."""

import contextlib
import functools
import inspect
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from labkit._internal import paths
from labkit._internal.notices import log_notice
from labkit.errors import BadInput
from labkit.kit.parameters.base import Parameters, param, read_yaml


class _QuickSwitch(Parameters):
    quick: bool = param(False, "run the short version")


def load_preset(parameter_class: type[Parameters]) -> dict[str, Any]:
    """Return the values in an experiment's quick.yaml. Warn if a copy of that file in configs/ differs."""
    preset = Path(inspect.getfile(parameter_class)).with_name("quick.yaml")
    values = read_yaml(preset)
    for copy in _list_copies(preset):
        with contextlib.suppress(OSError):  # a run does not need the copy
            if (content := copy.read_bytes()).splitlines() != preset.read_bytes().splitlines():
                _warn_about_ignored_copy(copy, preset, content)
    return values


def _list_copies(preset: Path) -> list[Path]:
    """Return the generated copies of an experiment's quick.yaml."""
    experiment, folder = preset.parent.name.replace("_", "-"), paths.configs_folder() / "experiments"
    copies = [folder / "quick" / f"{experiment}.yaml"]
    if experiment == "read-scaling":
        copies.append(folder / "quick.yaml")
    return copies


@functools.cache
def _warn_about_ignored_copy(copy: Path, preset: Path, _content: bytes) -> None:
    """Warn once for each content of the copy, because a lesson loads its preset several times."""
    log_notice(
        "quick=true ignores %s, which differs from the preset. Edit %s instead, or pass the copy to `labkit run -f`.",
        copy,
        preset,
    )


def parse_quick_switch(quick: object) -> bool:
    """Parse the value of `quick`, which may be a string such as `true`. Raises BadInput."""
    return _QuickSwitch.build({"quick": quick}).quick


def apply_preset(
    parameter_class: type[Parameters], values: Mapping[str, Any], short: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Replace the switch `quick` in `values` by the parameter values that it stands for.

    If `quick` is true, unset parameters get their values from the experiment's quick.yaml; pass `short` to use another
    preset. Raises BadInput if `quick` is not a boolean. That error also lists any problems in the other values.
    """
    given = {name: value for name, value in values.items() if name != "quick"}
    try:
        enabled = parse_quick_switch(values.get("quick"))
    except BadInput as error:
        try:
            parameter_class.build(given)
        except BadInput as value_error:
            raise BadInput([*error.problems, *value_error.problems]) from None
        raise
    if not enabled or given.get("run_id") or given.get("resume"):
        return given
    preset = dict(load_preset(parameter_class) if short is None else short)
    if given.get("rounds") is not None:  # the user set `rounds`, so the preset must not interleave the arms
        preset = {name: value for name, value in preset.items() if name not in ("comparison", "turns_s")}
    with contextlib.suppress(BadInput):  # the caller reports invalid values later
        # Drop the preset's values that conflict with the given ones.
        for name in parameter_class.build(given).overridden_defaults:
            preset.pop(name, None)
    return preset | {name: value for name, value in given.items() if value is not None or name not in preset}
