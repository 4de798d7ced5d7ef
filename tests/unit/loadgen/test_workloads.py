"""Requirements that every declared read workload must meet."""

import itertools
import re
import subprocess
import sys

import numpy as np
import pytest

from labkit.loadgen.dataset import DatasetSpec
from labkit.loadgen.workloads import SERVICE_ENDPOINTS, create_workload
from labkit.loadgen.workloads.base import BATCH_SIZE, HttpWorkload


def test_importing_workloads_loads_no_numpy_or_database_driver() -> None:
    script = (
        "import sys, labkit.loadgen.workloads; assert not {'numpy', 'faker', 'pandas', 'psycopg'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("name", SERVICE_ENDPOINTS)
def test_workload_requests_only_paths_that_the_service_serves(name: str) -> None:
    load = create_workload(name, DatasetSpec(100), hit_ratio=0.5)
    assert isinstance(load, HttpWorkload)
    served = re.compile("|".join(re.sub(r"\{\w+\}", "[^/]+", path) for path in SERVICE_ENDPOINTS[name].paths))
    for path, *_ in itertools.islice(load.generate_http_requests(np.random.default_rng(1)), 2 * BATCH_SIZE):
        assert served.fullmatch(path.decode().partition("?")[0])
