"""The variables that a cell reads and assigns, and the runs that a variable holds."""

import ast
import itertools
from collections.abc import Iterator
from dataclasses import dataclass

from labkit.kit.background_run import BackgroundRun
from labkit.kit.parameters.notebook_parameters import list_variable_names
from labkit.labs.control_experiment import ControlExperiment
from labkit.results.store import Run

_MAX_ITEMS = 100  # A longer collection holds data, not a lab's runs.


@dataclass(frozen=True)
class Statement:
    """A top-level statement. The definition of a `function` has the variables that a call will read."""

    reads: frozenset[str]
    assigns: frozenset[str] = frozenset()
    function: str = ""


def parse_statements(code: str) -> list[Statement]:
    """Return the statements of Python code; none if it has a syntax error."""
    try:
        return [_parse_statement(node) for node in ast.parse(code).body]
    except SyntaxError, ValueError:
        return []


def _parse_statement(statement: ast.stmt) -> Statement:
    stored = frozenset(list_variable_names(statement, ast.Store))
    local = {node.arg for node in ast.walk(statement) if isinstance(node, ast.arg)}
    for node in ast.walk(statement):
        if isinstance(node, ast.comprehension):
            local.update(list_variable_names(node.target, ast.Store))
    reads = frozenset(list_variable_names(statement, ast.Load)) - stored - local
    if isinstance(statement, ast.FunctionDef):
        return Statement(reads, function=statement.name)
    return Statement(reads, stored - local)


def find_held_runs(value: object) -> Iterator[Run]:
    """Yield the runs in a value: a run, a background load, a dict or list of them, or lab 2's control."""
    if isinstance(value, ControlExperiment):
        value = [value.run, value.cost.run if value.cost else None]
    for item in _list_items(value):
        for each in _list_items(item):  # lab 4 has a dict of lists
            run = each._run if isinstance(each, BackgroundRun) else each
            if isinstance(run, Run):
                yield run


def _list_items(value: object) -> Iterator[object]:
    if isinstance(value, dict):
        return itertools.islice(value.values(), _MAX_ITEMS)
    return itertools.islice(value if isinstance(value, list | tuple) else [value], _MAX_ITEMS)
