"""The limits that `frames.saturation` can see only while the machine has idle cores."""

import dataclasses

import pytest
from fixtures.compose_stacks import AWKWARD, running
from fixtures.optional_programs import needs
from fixtures.read_findings import describe_comparisons

import labkit


@pytest.mark.usefixtures("slowed_generator")
def test_slowed_generator_is_named(cluster):
    run = labkit.load_test(cluster, "SELECT 1", on={"a": "primary", "b": "replicas"}, vus=64, duration_s=3, processes=1)
    assert set(labkit.frames.saturation(run)["kind"]) == {"generator"}
    assert "load generator" in describe_comparisons({"reads": run})[0]


@needs("docker")
@pytest.mark.usefixtures("lab_data")
def test_backend_with_one_thread_is_named(tmp_path):
    with running(dataclasses.replace(AWKWARD, replicas=("db-slave1",)), tmp_path, backend=True) as project:
        stack = labkit.compose(project.name)
        users = stack.primary().sql("SELECT id FROM users")
        api = labkit.http(project.backend_url()).login("/login", json={"id": users.id[0], "password": "secret"})
        run = labkit.load_test(stack, api.get("/user/get/{id}", users), vus=50, duration_s=8)
    (limit,) = labkit.frames.saturation(run).itertuples()
    assert (limit.kind, limit.node) == ("one core", "backend"), limit.text
    assert limit.text in run.answer.heading
