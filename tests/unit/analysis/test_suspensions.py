"""A load is invalid if its generator was suspended for over 1 % of the measured time. The runs are synthetic."""

import numpy as np
import pytest
from fixtures.run_records import a_load, a_server
from fixtures.synthetic_runs import SECOND, requests

import labkit
from labkit.analysis.frames.suspensions import describe_long_suspensions
from labkit.results import layout
from labkit.results.store import RunStore


def create_run(folder, *blocks):
    parameters = {"workload": "get-user"}
    run = RunStore(folder).create("load-test", parameters, provider="embedded", nodes=[a_server("pg1", "primary")])
    run.update(blocks=list(blocks))
    return run


@pytest.mark.parametrize(("suspended_s", "is_valid"), [(2.9, True), (3.1, False)])
def test_pause_is_a_warning_up_to_one_percent_and_then_a_problem(tmp_path, suspended_s, is_valid):
    load = a_load(to_ns=300 * SECOND, requests=300, measured=300, vus=1, suspended_ns=int(suspended_s * SECOND))
    run = create_run(tmp_path, load)
    with run.open_table_writer("ops", f"{layout.block_prefix(0)}load") as ops:
        ops.write(requests(0, np.arange(300) * SECOND, np.full(300, SECOND - 1)))
    run.set_status("complete")
    assert run.passed == (not labkit.frames.validity(run)) == is_valid
    assert sum("suspended for" in warning for warning in run.warnings) == 1


def test_pause_counts_against_its_own_arm_unless_the_block_was_repeated(tmp_path):
    paused = {"to_ns": 100 * SECOND, "suspended_ns": 2 * SECOND}
    blocks = [
        a_load(block=0, arm="a", to_ns=900 * SECOND),
        a_load(block=1, arm="b", **paused),
        a_load(block=2, arm="c", replaced=True, **paused),
    ]
    (problem,) = describe_long_suspensions(create_run(tmp_path, *blocks))
    assert ", b: labkit was suspended" in problem
