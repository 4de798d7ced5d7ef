"""Reading of parameters from a notebook's executed cells: its parameter cell and the cell that papermill injects."""

import ast
import contextlib
import difflib
import operator
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from labkit._internal.notice_records import print_and_record
from labkit._internal.notices import print_notice
from labkit.errors import BadInput
from labkit.kit.notebooks import tracebacks

_PAPERMILL_HEADER = "# Parameters"
_NEAR_MISS_RATIO = 0.8
_USUAL_TAGS = ("date", "model", "node", "repeat")  # each is one letter away from `rate`, `mode` or `repeats`
_TAG_PREFIXES = ("build_", "ci_", "commit_", "git_", "job_", "pipeline_")  # `build_url` is no misspelt `url`


@dataclass(frozen=True)
class NotebookParameterValues:
    """The parameters found in a notebook, and where each was set.

    Attributes:
        values: the values by name, including any names that look like misspelt parameters.
        injected: the names that papermill set to a value other than null.
    """

    values: dict[str, Any]
    injected: frozenset[str]
    stale: frozenset[str]
    """Variables left over from an earlier execution of the parameter cell, whose lines have since been deleted."""


def read_parameters(namespace: Mapping[str, Any], known: Sequence[str]) -> NotebookParameterValues:
    """Extract the parameters from a notebook's variables. `known` lists the valid parameter names.

    The parameter cell is the last executed cell that sets `known[0]` or, if there is no such cell, any name in `known`.
    Misspelt names are detected here, because papermill only warns about an unknown parameter and Python accepts any
    name. A name that resembles no parameter may be the user's own variable, so it gets a warning instead of an error.
    """
    tracebacks.install_exception_handler()
    source, injected, user_cells = _find_parameter_cells(namespace, known)
    cell = _parse_cell_assignments(source)
    misspelt = _find_misspelt_parameters(source, namespace, known)
    if (user_cells or injected) and not namespace.keys() & known:
        print_warning("No parameter is set, so labkit's defaults are used. Did you skip the parameter cell?")
    values = {name: namespace[name] for name in (*known, *misspelt, *injected) if name in namespace}
    for name in cell.keys() & values.keys():
        if values[name] is None:  # use the cell's default, which may differ from the experiment's
            with contextlib.suppress(ValueError):
                values[name] = ast.literal_eval(cell[name])
    cells_since = user_cells[: user_cells.index(source) + 1] if source else []
    stale = (
        values.keys() - {name for code in cells_since for name in _list_bound_names(code)} - injected.keys()
        if source
        else ()
    )
    by_papermill = frozenset(name for name in injected if namespace.get(name) is not None)
    return NotebookParameterValues(values, by_papermill, frozenset(stale))


def _find_parameter_cells(
    namespace: Mapping[str, Any], known: Sequence[str]
) -> tuple[str, dict[str, ast.expr], list[str]]:
    """Return the parameter cell's source, papermill's assignments, and the user's executed cells, newest first."""
    sources = [source for source in reversed(namespace.get("In", ())) if isinstance(source, str)]
    injected = _parse_cell_assignments(next((source for source in sources if _is_papermill_cell(source)), ""))
    user_cells = [source for source in sources if not _is_papermill_cell(source)]
    source = next(
        (code for names in (known[:1], known) for code in user_cells if _parse_cell_assignments(code).keys() & names),
        "",
    )
    return source, injected, user_cells


def _is_papermill_cell(source: str) -> bool:
    return source.partition("\n")[0] == _PAPERMILL_HEADER


def check_parameter_names(namespace: Mapping[str, Any], known: Sequence[str]) -> list[str]:
    """Return a problem for each misspelt parameter of a lab, and warn about other names that the lab does not use.

    People pass further names to tag their jobs. Students add parameters of their own to the parameter cell, so a
    name in that cell is an error only if it has replaced the parameter that it resembles.
    """
    source, injected, _ = _find_parameter_cells(namespace, known)
    cell, problems = _parse_cell_assignments(source), []
    for name in (name for name in {**cell, **injected} if name not in known):
        candidates = set(known if name in cell else [*known, *cell])
        near = [candidate for candidate in candidates if _is_near_miss(name.lower(), candidate)]
        matches = difflib.get_close_matches(name.lower(), near, n=1, cutoff=0)
        if matches and (name not in cell or matches[0] not in {*cell, "fail_if"}):
            problems.append(f"unknown parameter {name!r}, did you mean {matches[0]!r}?")
        elif name not in cell or matches:
            similar = difflib.get_close_matches(name.lower(), known, n=1)
            hint = f" Did you mean `{similar[0]}`?" if similar else ""
            print_notice(f"`{name}` is not a parameter of this lab: labkit does not use it.{hint}", stderr=True)
    return problems


def _is_near_miss(name: str, known: str) -> bool:
    """Return whether a name is `known` with a typing error, with a word more, or without its last word."""
    if name in _USUAL_TAGS or name.startswith(_TAG_PREFIXES):
        return False
    is_mistyped = len(name) == len(known) and (
        sorted(name) == sorted(known) or sum(map(operator.ne, name, known, strict=False)) == 1
    )
    differs_by_word = known.startswith(f"{name}_") or f"_{known}_" in f"_{name}_"
    return is_mistyped or differs_by_word or difflib.SequenceMatcher(None, name, known).ratio() >= _NEAR_MISS_RATIO


def read_literal_assignments(source: str) -> dict[str, Any]:
    """Return the values that a parameter cell assigns, without those that it computes."""
    values = {}
    for name, expression in _parse_cell_assignments(source).items():
        with contextlib.suppress(ValueError, TypeError):
            values[name] = ast.literal_eval(expression)
    return values


def _find_misspelt_parameters(source: str, namespace: Mapping[str, Any], known: Sequence[str]) -> list[str]:
    """Return the names in a parameter cell that are certainly misspelt parameters, and warn about doubtful ones."""
    tree = ast.parse(source)
    dependencies = {
        (name, target)
        for target, value in _parse_cell_assignments(source).items()
        for name in list_variable_names(value, ast.Load)
    }
    used, misspelt = list_variable_names(tree, ast.Load), []
    for name in list_variable_names(tree, ast.Store):
        if name in known or name not in namespace or name[0] == "_":
            continue
        close_matches = difflib.get_close_matches(name.lower(), known, n=1)
        is_unused = name not in used and isinstance(namespace[name], str | int | float)
        if is_unused and difflib.get_close_matches(name, known):
            misspelt.append(name)
        elif is_unused or (close_matches and (name, close_matches[0]) not in dependencies):
            hint = f" Did you mean `{close_matches[0]}`?" if close_matches else ""
            print_and_record(f"`{name}` is not a parameter of this notebook: labkit does not use it.{hint}", sys.stderr)
    return misspelt


def read_required_parameters(namespace: Mapping[str, Any], *names: str) -> list[str]:
    """Return the values of `names` as strings, for a notebook that runs no experiment.

    Raises BadInput if one is unset or misspelt.
    """
    values = read_parameters(namespace, names).values
    problems = [describe_unknown_parameter(name, names) for name in values if name not in names]
    problems += [f"{name}: not set; run the parameter cell first" for name in names if values.get(name) is None]
    if problems:
        raise BadInput(problems)
    return [str(values[name]) for name in names]


def describe_unknown_parameter(name: str, known: Iterable[str]) -> str:
    """Return the error message for an unknown parameter name, with a suggestion."""
    close_matches = difflib.get_close_matches(name, known, n=1)
    hint = f", did you mean {close_matches[0]!r}?" if close_matches else f"; there are: {', '.join(known)}"
    return f"unknown parameter {name!r}{hint}"


def print_warning(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def list_variable_names(tree: ast.AST, context: type[ast.expr_context]) -> list[str]:
    """Return the variable names that `tree` reads (`ast.Load`) or assigns (`ast.Store`)."""
    names = (node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, context))
    return list(dict.fromkeys(names))


def _list_bound_names(source: str) -> list[str]:
    """Return every variable that a cell assigns, including in loops and nested blocks."""
    try:
        return list_variable_names(ast.parse(source), ast.Store)
    except SyntaxError:
        return []


def _parse_cell_assignments(source: str) -> dict[str, ast.expr]:
    """Return a cell's top-level assignments to plain names, as name -> expression."""
    try:
        statements = ast.parse(source).body
    except SyntaxError:  # IPython's history includes cells with syntax errors
        return {}
    return {
        target.id: statement.value
        for statement in statements
        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None
        for target in (statement.targets if isinstance(statement, ast.Assign) else [statement.target])
        if isinstance(target, ast.Name)
    }
