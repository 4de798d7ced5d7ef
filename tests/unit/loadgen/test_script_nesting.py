"""Deeply nested scripts run, or are refused with the limit."""

import pickle
from collections.abc import Callable
from random import Random

import pytest

from labkit.errors import BadInput
from labkit.loadgen.workloads.script.evaluation import ExpressionCompiler
from labkit.loadgen.workloads.script.expressions import MAX_DEPTH, parse_expression
from labkit.loadgen.workloads.script.parser import parse_script

NESTED: dict[str, Callable[[int], str]] = {
    "parentheses": lambda depth: "(" * depth + ":scale" + ")" * depth,
    "operators": lambda depth: ":scale" + " * 1" * depth,
    "signs": lambda depth: "- " * depth + ":scale",
    "not": lambda depth: "not " * depth + "true",
    "functions": lambda depth: "abs(" * depth + ":scale" + ")" * depth,
    "case": lambda depth: "case when true then " * depth + ":scale" + " end" * depth,
}


@pytest.mark.parametrize("kind", NESTED)
def test_expression_at_the_depth_limit_runs_and_a_deeper_one_is_rejected(kind: str) -> None:
    text = NESTED[kind](MAX_DEPTH)
    assert ExpressionCompiler(Random(0), {}).compile_expression(parse_expression(text, 0, len(text)))({"scale": 1}) == 1
    assert pickle.dumps(parse_script(f"\\set a {text}\nSELECT :a;", "deep.sql"))  # for the load generator's processes
    for depth in (MAX_DEPTH + 1, 5000):
        with pytest.raises(BadInput, match=f"{MAX_DEPTH} levels"):
            parse_script(f"\\set a {NESTED[kind](depth)}\nSELECT :a;", "deep.sql")


def test_if_blocks_have_no_nesting_limit() -> None:
    assert len(parse_script("\\if true\n" * 2000 + "SELECT 1;\n" + "\\endif\n" * 2000, "deep.sql").statements) == 1
