"""Starting workers leaves the caller's environment as it was, for its later subprocesses too."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import subprocess
from labkit.clusters.system.worker_pool import start_resource_tracker

start_resource_tracker()
subprocess.run("echo ${PYTHONSAFEPATH-unset}", shell=True)
"""


@pytest.mark.parametrize(("settings", "expected"), [({}, "unset\n"), ({"PYTHONSAFEPATH": "yes"}, "yes\n")])
def test_starting_the_resource_tracker_restores_pythonsafepath(settings: dict[str, str], expected: str) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONSAFEPATH"} | settings
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True, timeout=60) == expected
