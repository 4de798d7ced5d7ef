"""Limits on speed, CPU and memory. They need a quiet machine, so `make bench-speed` runs them and CI does not.

They use the fixtures of tests/, which must be on PYTHONPATH.
"""

import pytest
from fixtures import optional_programs

pytest_plugins = [
    "fixtures.browser",
    "fixtures.clusters",
    "fixtures.loads",  # before the modules that import it, so that pytest can rewrite its assertions
    "fixtures.each_provider",
    "fixtures.http_servers",
    "fixtures.http_service",
    "fixtures.notebook_cells",
    "fixtures.run_command",
    "fixtures.slowed_generator",
    "fixtures.synthetic_runs",
]


@pytest.hookimpl(tryfirst=True)  # before fixtures ask for the program
def pytest_runtest_setup(item):
    optional_programs.check(item)
