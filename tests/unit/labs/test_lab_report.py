"""The finding and the warnings of an exported lab, for runs that are not all valid."""

import re

import pytest
from bs4 import BeautifulSoup
from fixtures.read_findings import describe_comparisons
from fixtures.synthetic_runs import ARMS, shares_samples

import labkit
from labkit.labs import lab_report, read_moves
from labkit.labs.lab_parameters import LAB_PARAMETERS

pytestmark = pytest.mark.slow

IN_TURNS = "c3a299"  # a valid sample without node_load, whose arms shared their memory


@pytest.fixture
def failed(make_run):
    run = make_run(rounds=1, workloads=("get-user",))
    run.set_status("failed")
    return run


@shares_samples
def test_finding_has_the_main_reports_figures_and_omits_what_was_not_measured():
    run = labkit.open_run(IN_TURNS)
    sentences = describe_comparisons({"get-user": run})
    assert sentences[0].startswith("The replicas took the reads off the primary")
    assert re.search(r"from .* of a core\.", run.answer.says)[0] in sentences[1]  # without load and memory
    assert run.answer.adds in " ".join(sentences)
    assert lab_report.build_warnings({"get-user": run}) == []


def test_finding_does_not_depend_on_the_order_of_the_targets(make_run):
    run = make_run(rounds=1, workloads=("get-user",), arms=ARMS[::-1])
    assert run.table()["arm"].tolist() == ["replicas-round-robin", "primary-only"]
    (move,) = read_moves.list_moves({"get-user": run})
    assert (move.before.arm, move.after.arm) == ("primary-only", "replicas-round-robin")


def test_invalid_run_is_named_in_the_finding_and_gives_no_result(failed):
    runs = {"<first>": failed}
    text = lab_report.build_finding(describe_comparisons(runs), runs).data["text/plain"]
    assert "“<first>” is not valid" in text
    assert "%" not in text


@shares_samples
def test_each_warning_appears_once_with_its_runs(failed):
    (output,) = lab_report.build_warnings({"a": failed, "valid": labkit.open_run(IN_TURNS), "b": failed})
    items = BeautifulSoup(output.data["text/html"], "html.parser")("li")
    assert [item.b.text for item in items] == ["a; b:"] * len(failed.warnings)


def test_conditions_omit_the_parameters_of_a_skipped_test():
    variables = {"provider": "docker", "vus": 37, "quota_cpus": 0, "turns_s": 3, "cluster_name": "mine"}
    assert LAB_PARAMETERS[1].label_variables(variables) == {"virtual users": 37}
