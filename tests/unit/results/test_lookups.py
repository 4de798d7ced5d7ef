"""Lookups whose values are sampled before the load starts: which scripts qualify, and which requests are sent."""

import dataclasses
import itertools

import numpy as np
import pytest

from labkit.loadgen.generator.single_statement_scripts import presample_lookups
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.workload import ScriptWorkload


def load(*texts: str, weights: tuple[int, ...] = (1,), **known: int | str) -> ScriptWorkload:
    scripts = tuple(parse_script(text, f"{i}.sql", defined=known) for i, text in enumerate(texts))
    return ScriptWorkload("lookups", scripts, weights, tuple(known.items()))


def test_presampled_values_are_uniform_and_a_repeated_variable_has_one_value() -> None:
    found = presample_lookups(load("\\set id random(1, 2 * :scale)\nSELECT :id, 'a', :id;", scale=5))
    assert found is not None
    requests = list(itertools.islice(found.generate_requests(np.random.default_rng(1)), 20_000))
    assert all(first == second for _, (first, second), _ in requests)
    counts = np.bincount([int(values[0]) for _, values, _ in requests if values])
    assert counts[0] == 0
    assert len(counts) == 11
    assert (np.abs(counts[1:] - 2000) < 5 * np.sqrt(2000)).all()


def test_scripts_are_sampled_in_proportion_to_their_weights() -> None:
    found = presample_lookups(load("SELECT 1;", "\\set a random(1, 3)\nSELECT :a;", weights=(3, 1)))
    assert found is not None
    requests = list(itertools.islice(found.generate_requests(np.random.default_rng(1)), 8000))
    assert sum(values is None for _, values, _ in requests) == pytest.approx(6000, abs=200)


def test_variables_are_presampled_for_scripts_with_text_values_but_not_for_write_scripts() -> None:
    asked = load("\\set id random(1, 3)\nSELECT :id;", town="Riga", zip="01234")
    assert presample_lookups(asked) is not None
    assert presample_lookups(dataclasses.replace(asked, writer="pg1", script_write_flags=(True,))) is None


@pytest.mark.parametrize(
    "text",
    [
        "\\set a random(1, 3)\n\\set b :a + 1\nSELECT :b;",
        "\\set a random_zipfian(1, 3, 1.5)\nSELECT :a;",
        "\\set a 1\n\\set a 2\nSELECT :a;",
        "\\set a random(1, 3)\nSELECT :a;\nSELECT 2;",
        "\\set a random(3, 1)\nSELECT :a;",
        "SELECT :client_id;",
    ],
)
def test_complex_scripts_are_not_presampled(text: str) -> None:
    assert presample_lookups(load(text, client_id=0)) is None
