"""The `quick` switch, which applies an experiment's quick.yaml. It only sets other parameters, and is not recorded."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from labkit.errors import BadInput
from labkit.experiments.parameters import Parameters, param, read_yaml


class _QuickSwitch(Parameters):
    quick: bool = param(False, "run the short version")


def load_preset(kind: type[Parameters]) -> dict[str, Any]:
    """Return the values in an experiment's quick.yaml."""
    return read_yaml(Path(inspect.getfile(kind)).with_name("quick.yaml"))


def is_enabled(quick: object) -> bool:
    """Parse the value of `quick`, which may be a string such as `true`. Raises BadInput."""
    return _QuickSwitch.build({"quick": quick}).quick


def apply_preset(
    kind: type[Parameters], values: Mapping[str, Any], short: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return `values` without `quick`. If `quick` is true, fill the unset parameters from the preset, or from `short`.

    Raises BadInput if `quick` is not a boolean, listing the problems of the other values too.
    """
    given = {name: value for name, value in values.items() if name != "quick"}
    try:
        enabled = is_enabled(values.get("quick"))
    except BadInput as error:
        try:
            kind.build(given)
        except BadInput as others:
            raise BadInput([*error.problems, *others.problems]) from None
        raise
    if not enabled or given.get("run_id") or given.get("resume"):
        return given
    filled = dict(load_preset(kind) if short is None else short)
    if given.get("rounds") is not None:  # an explicit `rounds` turns off the preset's interleaving
        filled = {name: value for name, value in filled.items() if name not in ("comparison", "turns_s")}
    with contextlib.suppress(BadInput):  # the caller reports invalid values later
        for name in kind.build(given).gave_way:  # drop preset values that conflict with the given ones
            filled.pop(name, None)
    return filled | {name: value for name, value in given.items() if value is not None or name not in filled}
