"""labkit's evaluation of pgbench expressions, compared with real pgbench: values, errors and distributions."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from random import Random

import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from scipy import stats

from labkit.clusters.cluster import Cluster
from labkit.loadgen.workloads.script.evaluation import ExpressionCompiler
from labkit.loadgen.workloads.script.expressions import ParseError, parse_expression
from labkit.loadgen.workloads.script.values import ScriptError, encode_parameter, get_type_name

KNOWN = {"scale": 3, "half": 0.5, "default_seed": 77, "nothing": "null", "word": "ye", "text": "-12"}
Pgbench = Callable[..., str]
ONE_ARGUMENT = ["int", "double", "sqrt", "ln", "exp", "hash", "hash_fnv1a"]
GENERATED = {"deadline": None, "phases": [Phase.generate], "database": None, "suppress_health_check": list(HealthCheck)}
"""Shrinking is off: each example runs pgbench with many expressions, which is too slow for it."""

numbers = st.one_of(
    st.integers(0, 40).map(str),
    st.sampled_from(
        ["9223372036854775807", "-9223372036854775808", "4611686018427387904", "1e3", ".5", "2.", "7.25e-2"]
    ),
    st.sampled_from([":scale", ":half", ":nothing", ":text", "null", "pi()"]),
)
truths = st.sampled_from(["true", "FALSE", "null", ":word"])


def _deeper(inner: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    operators = [*"+-*/%<>=&|#", "<=", ">=", "<>", "!=", "<<", ">>", "and", "or", "AND"]
    return st.one_of(
        st.builds("{} {} {}".format, inner, st.sampled_from(operators), inner),
        st.builds("({})".format, inner),
        st.builds("{}{}".format, st.sampled_from(["- ", "+", "~", "~ ", "not "]), inner),
        st.builds("{} {}".format, inner, st.sampled_from(["is null", "is not true", "isnull", "notnull", "is false"])),
        st.builds("{}({})".format, st.sampled_from(ONE_ARGUMENT), inner),
        st.builds(
            "{}({}, {})".format,
            st.sampled_from(["mod", "power", "least", "greatest", "hash_murmur2", "hash_fnv1a", "permute"]),
            inner,
            inner,
        ),
        st.builds("permute({}, {}, {})".format, inner, st.integers(1, 2**62), inner),
        st.builds("case when {} then {} when {} then {} end".format, inner, inner, inner, inner),
        st.builds("CASE WHEN {} THEN {} ELSE {} END".format, inner, inner, inner),
    )


expressions = st.recursive(st.one_of(numbers, numbers, truths), _deeper, max_leaves=8)


@pytest.fixture(scope="module")
def pgbench(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Pgbench:
    """Return a function that runs a script in pgbench and returns its stderr."""
    script = tmp_path_factory.mktemp("pgbench") / "script.sql"

    def run(text: str, clients: int = 1, transactions: int = 1) -> str:
        script.write_text(text, encoding="utf-8")
        defined = [word for name, value in KNOWN.items() for word in ("-D", f"{name}={value}")]
        options = ["-n", "-c", str(clients), "-t", str(transactions), *defined, "-f", str(script)]
        command = [str(Path(cluster.binaries) / "pgbench"), *options, cluster.primary().conninfo("app")]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stderr

    return run


def _evaluate(text: str) -> str | None:
    """Evaluate an expression and format it as pgbench's debug() does. Return None on an error."""
    try:
        value = ExpressionCompiler(Random(0), KNOWN).compile_expression(parse_expression(text, 0, len(text)))({})
    except ScriptError:
        return None
    shown = encode_parameter(value)
    return "null" if shown is None else f"{get_type_name(value).replace('integer', 'int')} {shown.decode()}"


@settings(max_examples=3, **GENERATED)
@given(st.lists(expressions, min_size=120, max_size=120))
def test_expressions_evaluate_to_the_same_values_as_in_pgbench(pgbench: Pgbench, texts: list[str]) -> None:
    mine = {text: value for text in texts if _is_expression(text) and (value := _evaluate(text)) is not None}
    wrote = pgbench("".join(f"\\set x debug({text})\n" for text in mine))
    theirs = re.findall(r"^debug\(.*\): (.*)$", wrote, re.MULTILINE)
    different = [each for each in zip(mine.items(), theirs, strict=False) if each[0][1] != each[1]]
    assert not different
    assert len(theirs) == len(mine), f"{list(mine)[len(theirs)]}\n{wrote[-500:]}"


@settings(max_examples=2, **GENERATED)
@given(st.lists(expressions, min_size=150, max_size=150))
def test_expressions_that_fail_in_labkit_also_abort_pgbench(pgbench: Pgbench, texts: list[str]) -> None:
    without = [text for text in texts if _is_expression(text) and _evaluate(text) is None][:30]
    branches = (f"\\if :client_id = {i}\n\\set x {text}\n\\endif\n" for i, text in enumerate(without))
    wrote = pgbench("".join(branches), clients=max(1, len(without)))
    aborted = {int(client) for client in re.findall(r"client (\d+) aborted", wrote)}
    assert not [text for i, text in enumerate(without) if i not in aborted]


@pytest.mark.parametrize(
    "text",
    [
        "random(1, 1000)",
        "random_exponential(1, 1000, 2.5)",
        "random_gaussian(-500, 499, 3)",
        "random_zipfian(1, 1000, 1.07)",
    ],
)
def test_random_functions_have_the_same_distributions_as_in_pgbench(pgbench: Pgbench, text: str) -> None:
    wrote = pgbench(f"\\set x debug({text})\n" * 50, transactions=200)
    theirs = [int(found) for found in re.findall(r": int (-?\d+)$", wrote, re.MULTILINE)]
    draw = ExpressionCompiler(Random(5), {}).compile_expression(parse_expression(text, 0, len(text)))
    mine = [draw({}) for _ in theirs]
    assert len(theirs) == 10_000
    # If the distributions are equal, this Kolmogorov-Smirnov test fails once in 100,000 runs.
    assert stats.ks_2samp(np.array(mine, float), np.array(theirs, float)).pvalue > 1e-5


def _is_expression(text: str) -> bool:
    """Return whether the text parses. Some generated texts do not, because comparisons do not chain."""
    try:
        parse_expression(text, 0, len(text))
    except ParseError:
        return False
    return True
