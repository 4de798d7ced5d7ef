"""Lesson 8 shows the request and the SQL that its load sends."""

import re

import nbformat
import numpy as np

from labkit._internal import paths
from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.workloads.get_user import GetUserWorkload


def test_lesson_shows_the_path_and_the_statement_of_get_user() -> None:
    notebook = nbformat.read(paths.notebooks_folder() / "08_through_a_service.ipynb", as_version=4)
    (text,) = [cell.source for cell in notebook.cells if cell.id == "sql"]
    workload = GetUserWorkload(DatasetSpec(users=10))
    path, _user = next(workload.generate_http_requests(np.random.default_rng(0)))
    template = re.sub(r"[0-9a-f-]{36}$", "{id}", path.decode())
    assert f"-- GET {template}\n{workload.statement};" in text
