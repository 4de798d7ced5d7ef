"""Saved pages that tests/notebooks/test_lab_reruns.py does not reach: lab 4's, and those with a student's cells."""

import re

import pytest
from nbformat.v4 import new_code_cell, new_output

from labkit._internal.notice_records import PROVENANCE_MIME
from labkit.labs.hand_in.outdated import describe_outdated_cells

OLD, NEW, SECOND_PAIR = (
    {"id": str(time), "step": step, "started": str(time)} for time, step in enumerate(["before", "before", "before 2"])
)


def cell(*, is_added=False, is_silent=False, tags=(), **fields):
    record = {"lab": 4, "lab_started": "1"} | fields
    outputs = [] if is_silent else [new_output("stream", text="a result")]
    outputs.append(new_output("display_data", {PROVENANCE_MIME: record, "text/plain": ""}))
    return new_code_cell("pass", id="1a2b" if is_added else "cell-01", outputs=outputs, metadata={"tags": [*tags]})


PAGES = {
    "repeats": ([cell(measured=[OLD]), cell(measured=[SECOND_PAIR]), cell(read=[OLD, SECOND_PAIR])], []),
    "stored loads of another day": ([cell(read=[OLD]), cell(read=[OLD], lab_started="2")], []),
    "a lab edited to repeat a load": ([cell(measured=[OLD, NEW]), cell(read=[OLD])], []),
    "an omitted cell": ([cell(measured=[NEW]), cell(read=[OLD], tags=["instructions"])], []),
    "a run kept in a variable": ([cell(measured=[NEW]), cell(read=[OLD], is_added=True, is_silent=True)], []),
    "an added load beside the lab's": (
        [cell(measured=[OLD]), cell(measured=[NEW], is_added=True), cell(read=[OLD, NEW])],
        [],
    ),
    "parameters overridden before the start": (
        [cell(conditions=[["vus", "a"]], is_parameter_cell=True), cell(conditions=[["vus", "b"]], lab_started="2")],
        [],
    ),
    "two labs in one notebook": ([cell(conditions=[["vus", "a"]], lab=1), cell(conditions=[["vus", "b"]], lab=2)], []),
    "a damaged record": ([cell(measured=[NEW]), cell(read="?")], []),
    "servers started again": ([cell(shows_date_of_runs=True, lab_started="600"), cell(measured=[OLD])], []),
    "the date of another day": ([cell(shows_date_of_runs=True, lab_started="90000"), cell(measured=[OLD])], [1]),
    "a finding from newer stored loads": ([cell(measured=[OLD]), cell(read=[OLD]), cell(read=[NEW])], [1, 2]),
    "a student's chart of a replaced run": ([cell(measured=[NEW]), cell(read=[OLD], is_added=True)], [2]),
    "other users after a kernel restart": (
        [cell(conditions=[["vus", "a"]]), cell(conditions=[["vus", "b"]], lab_started="2")],
        [1, 2],
    ),
}


@pytest.mark.parametrize(("cells", "named"), PAGES.values(), ids=PAGES)
def test_only_outdated_cells_are_named(cells, named):
    assert [int(number) for number in re.findall(r"\d+", describe_outdated_cells(cells))] == named
