"""Limits on speed, CPU and memory. They need a quiet machine, so `make bench-speed` runs them and CI does not.

They use the fixtures of tests/, which must be on PYTHONPATH.
"""

import fix_programs
import pytest

pytest_plugins = ["fix_cluster", "fix_http", "fix_load", "fix_providers", "fix_runs", "fix_service", "fix_browser"]
pytest_plugins += ["fix_notebooks", "fix_driven"]


@pytest.hookimpl(tryfirst=True)  # before fixtures ask for the program
def pytest_runtest_setup(item):
    fix_programs.check(item)
