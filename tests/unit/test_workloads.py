"""What every read workload must be, whichever are declared."""

from __future__ import annotations

import itertools
import re
import subprocess
import sys

import numpy as np
import pytest

from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.workloads import SERVICE_ENDPOINTS, create_workload
from labkit.loadgen.workloads.base import BATCH_SIZE, HttpWorkload


def test_parameters_and_the_service_import_all_workloads_without_numpy_or_a_driver() -> None:
    script = (
        "import sys, labkit.loadgen.workloads; assert not {'numpy', 'faker', 'pandas', 'psycopg'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("name", SERVICE_ENDPOINTS)
def test_a_workload_asks_for_the_paths_that_the_service_has_for_it(name: str) -> None:
    load = create_workload(name, DatasetSpec(100), hit_ratio=0.5)
    assert isinstance(load, HttpWorkload)
    served = re.compile("|".join(re.sub(r"\{\w+\}", "[^/]+", path) for path in SERVICE_ENDPOINTS[name].paths))
    for path, *_ in itertools.islice(load.http_requests(np.random.default_rng(1)), 2 * BATCH_SIZE):
        assert served.fullmatch(path.decode().partition("?")[0])
