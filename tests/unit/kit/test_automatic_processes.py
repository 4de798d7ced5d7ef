"""How many load generators `processes="auto"` starts."""

import math
import os

import pytest

import labkit
from labkit.clusters.system import resource_limits
from labkit.kit.load_options import HttpLoadTestOptions, LoadTestOptions
from labkit.labs.lab_parameters import ReadReplicasLab

AUTO = {"processes": "auto"}


@pytest.fixture
def imitate(monkeypatch):
    def imitate_machine(cores, quota=None, memory_gib=64):
        limits = resource_limits.ResourceLimits(quota, int(memory_gib * 2**30), None)
        monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(cores)), raising=False)
        monkeypatch.setattr(resource_limits, "read_current_limits", lambda: limits)

    return imitate_machine


def test_one_generator_for_every_four_cores_is_recorded_as_a_number(imitate):
    for cores in range(1, 65):
        imitate(cores)
        recorded = labkit.ReadScaling.build(AUTO).as_dict()
        assert recorded["processes"] == math.ceil(cores / 4)
        assert labkit.ReadScaling.build(recorded).as_dict() == recorded
    assert labkit.ReadScaling.build({}).processes == 1


@pytest.mark.parametrize(("limits", "expected"), [({"quota": 0.5}, 1), ({"quota": 4.5}, 2), ({"memory_gib": 1}, 4)])
def test_limits_of_a_container_count(imitate, limits, expected):
    imitate(64, **limits)
    assert labkit.ReadScaling.build(AUTO).processes == expected


@pytest.mark.parametrize(
    ("parameters", "given", "expected"),
    [
        (labkit.ReadScaling, {"vus": 3}, 3),
        (labkit.ReadScaling, {"connections": 7}, 3),
        (labkit.ReadScaling, {"connections": 7, "workload": "select-only@3,simple-update"}, 2),
        (labkit.ReadScaling, {"rate": 100, "max_in_flight": 5}, 5),
        (labkit.CpuBudget, {}, 10),
        (labkit.ConcurrencySweep, {}, 1),
        (labkit.ConcurrencySweep, {"levels": "4,8,16,32"}, 4),
        (labkit.MaxThroughput, {"max_in_flight": 2}, 2),
        (labkit.ThroughAService, {"vus": 6}, 3),
        (labkit.ThroughAService, {"generator": "k6"}, 1),
        (LoadTestOptions, {"workload": "insert"}, 1),
        (HttpLoadTestOptions, {}, 10),
        (HttpLoadTestOptions, {"connections": 2}, 2),
    ],
)
def test_auto_is_never_more_than_the_load_allows(imitate, monkeypatch, parameters, given, expected):
    imitate(64)
    monkeypatch.setattr("labkit.experiments.service.k6_executable.find_k6_executable", lambda: "k6")
    assert parameters.build(AUTO | given).processes == expected


def test_auto_is_chosen_again_for_a_copy_or_an_executor_but_a_number_stays(imitate):
    imitate(16)
    automatic, given = labkit.ReadScaling.build(AUTO), labkit.ReadScaling.build({"processes": 4})
    assert automatic.replace(vus=2).processes == 2
    assert automatic.replace(processes=7).processes == 7
    assert [p.adapt_to_executor(object()).processes for p in (automatic, given)] == [1, 4]
    assert automatic.list_adjustment_notices() == given.list_adjustment_notices()


def test_auto_does_not_conflict_with_a_recorded_run(imitate, make_run):
    imitate(16)
    run_id = str(make_run().path)
    assert labkit.ReadScaling.build(AUTO | {"run_id": run_id}).run_id == run_id
    assert labkit.ReadScaling.build(AUTO).replace(run_id=run_id).run_id == run_id


@pytest.mark.parametrize("parameters", [labkit.ReadScaling, ReadReplicasLab])
@pytest.mark.parametrize("value", ["many", 0, 2.5, True, 17])
def test_other_values_are_refused(parameters, value):
    with pytest.raises(labkit.BadInput, match="processes"):
        parameters.build({"processes": value})


def test_lab_1_shows_the_number_and_runs_without_the_parameter(imitate):
    imitate(16)
    assert ReadReplicasLab.label_variables(AUTO | {"vus": 1000, "connections": 6})["load generators"] == 3
    assert "load generators" not in ReadReplicasLab.label_variables({"vus": 1000, "connections": 6})
