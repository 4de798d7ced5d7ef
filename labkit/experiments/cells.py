"""What a notebook's parameter cell and papermill have set, read from the cells that were executed."""

from __future__ import annotations

import ast
import contextlib
import difflib
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from labkit._internal import tracebacks
from labkit.errors import BadInput

_INJECTED = "# Parameters"
_EARLIER_CELL = re.compile(r"(?m)^quick = .*# (the short version|record six short runs now), about")
RELEASED_DEFAULTS: Mapping[str, Mapping[str, object]] = {
    "failover": {"writers": 4, "before_s": 1.0, "after_s": 0.5},
    "read-scaling": {
        "workload": "select-only",
        "arms": "primary-only,replicas-round-robin",
        "vus": 50,
        "connections": 16,
        "duration_s": 6.0,
        "interventions_s": 10.0,
    },
}
"""By experiment: values that released notebooks set in place of its defaults. They do not count as a user's edits."""


@dataclass(frozen=True)
class Given:
    """`values` has the parameters, and the names that were meant to be some. The others say who set them; null
    sets nothing."""

    values: dict[str, Any]
    in_cell: frozenset[str]
    injected: frozenset[str]
    stale: frozenset[str]
    """Variables from before the parameter cell was last run: a line that was deleted there leaves one."""
    is_earlier_copy: bool
    """Whether the cell is a lesson's of labkit 0.3. It shows the short version, although a batch runs the full one."""


def read(namespace: Mapping[str, Any], known: Sequence[str]) -> Given:
    """The parameters among a notebook's variables. Its parameter cell is the last executed one that sets `known[0]`.

    papermill only warns about a parameter that the notebook does not have, and Python not at all. A name in the
    parameter cell that is unlike any parameter may be a variable of one's own: it gets a warning, not an error.
    """
    tracebacks.shorten()
    sources = [source for source in reversed(namespace.get("In", ())) if isinstance(source, str)]
    injected = _assigned(next((source for source in sources if source.startswith(_INJECTED)), ""))
    own = [source for source in sources if not source.startswith(_INJECTED)]
    source = next((each for names in (known[:1], known) for each in own if _assigned(each).keys() & names), "")
    cell = _assigned(source)
    misspelt = _misspelt(source, namespace, known)
    if sources and not namespace.keys() & known:
        warn("No parameter is set, so all have labkit's defaults. Did you skip the parameter cell?")
    values = {name: namespace[name] for name in (*known, *misspelt, *injected) if name in namespace}
    for name in cell.keys() & values.keys():
        if values[name] is None:  # a notebook may have other defaults than its experiment
            with contextlib.suppress(ValueError):
                values[name] = ast.literal_eval(cell[name])
    since = own[: own.index(source) + 1] if source else []
    stale = values.keys() - {name for each in since for name in _stored(each)} - injected.keys() if source else ()
    by_papermill = frozenset(name for name in injected if namespace.get(name) is not None)
    return Given(values, frozenset(cell), by_papermill, frozenset(stale), bool(_EARLIER_CELL.search(source)))


def _misspelt(source: str, namespace: Mapping[str, Any], known: Sequence[str]) -> list[str]:
    """The names in a parameter cell that can only have been meant as parameters. Those that may be get a warning."""
    tree = ast.parse(source)
    feeding = {(name, own) for own, value in _assigned(source).items() for name in _names(value, ast.Load)}
    used, misspelt = _names(tree, ast.Load), []
    for name in _names(tree, ast.Store):
        if name in known or name not in namespace or name[0] == "_":
            continue
        near = difflib.get_close_matches(name.lower(), known, n=1)
        is_idle = name not in used and isinstance(namespace[name], str | int | float)
        if is_idle and difflib.get_close_matches(name, known):
            misspelt.append(name)
        elif is_idle or (near and (name, near[0]) not in feeding):
            hint = f" Did you mean `{near[0]}`?" if near else ""
            warn(f"`{name}` is not a parameter of this notebook: labkit does not use it.{hint}")
    return misspelt


def given(namespace: Mapping[str, Any], *names: str) -> list[str]:
    """The parameters of a notebook that drives no experiment, as texts. Raises BadInput."""
    values = read(namespace, names).values
    problems = [unknown(name, names) for name in values if name not in names]
    problems += [f"{name}: it is not set; run the parameter cell first" for name in names if values.get(name) is None]
    if problems:
        raise BadInput(problems)
    return [str(values[name]) for name in names]


def unknown(name: str, known: Iterable[str]) -> str:
    """The problem of a name that is no parameter."""
    near = difflib.get_close_matches(name, known, n=1)
    hint = f", did you mean {near[0]!r}?" if near else f"; there are: {', '.join(known)}"
    return f"unknown parameter {name!r}{hint}"


def warn(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _names(tree: ast.AST, how: type[ast.expr_context]) -> list[str]:
    """The names that are read, or those that are set."""
    names = (node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, how))
    return list(dict.fromkeys(names))


def _stored(source: str) -> list[str]:
    """The names that a cell sets, in whatever way."""
    try:
        return _names(ast.parse(source), ast.Store)
    except SyntaxError:
        return []


def _assigned(source: str) -> dict[str, ast.expr]:
    """What a cell assigns to plain names."""
    try:
        statements = ast.parse(source).body
    except SyntaxError:  # IPython keeps such a cell too
        return {}
    return {
        target.id: statement.value
        for statement in statements
        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None
        for target in (statement.targets if isinstance(statement, ast.Assign) else [statement.target])
        if isinstance(target, ast.Name)
    }
