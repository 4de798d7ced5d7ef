"""`quick`: the short version of an experiment. It is no parameter of a run, only a way to set several."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from labkit.errors import BadInput
from labkit.experiments.parameters import Parameters, param, read_yaml


class _Switch(Parameters):
    quick: bool = param(False, "the short version")


def preset(kind: type[Parameters]) -> dict[str, Any]:
    """The quick.yaml of an experiment."""
    return read_yaml(Path(inspect.getfile(kind)).with_name("quick.yaml"))


def is_asked(quick: object) -> bool:
    """Read the value of `quick`, which may be a text such as `true`. Raises BadInput."""
    return _Switch.build({"quick": quick}).quick


def shortened(
    kind: type[Parameters], values: Mapping[str, Any], short: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """The values without `quick`; if it is true, with those of the short version where none is given.

    Raises BadInput if it is no truth value, with what else is wrong.
    """
    given = {name: value for name, value in values.items() if name != "quick"}
    try:
        asked = is_asked(values.get("quick"))
    except BadInput as error:
        try:
            kind.build(given)
        except BadInput as others:
            raise BadInput([*error.problems, *others.problems]) from None
        raise
    if not asked or given.get("run_id") or given.get("resume"):
        return given
    filled = dict(preset(kind) if short is None else short)
    if given.get("rounds") is not None:  # a user who gives rounds compares in rounds
        filled = {name: value for name, value in filled.items() if name not in ("comparison", "turns_s")}
    with contextlib.suppress(BadInput):  # the caller's check says it
        for name in kind.build(given).gave_way:  # where a default gives way, so does a short value
            filled.pop(name, None)
    return filled | {name: value for name, value in given.items() if value is not None or name not in filled}
