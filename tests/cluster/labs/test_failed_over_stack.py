"""Lab 4's first refusal of a stack that it has left failed over has all steps back to a run."""

import dataclasses
import re
import subprocess

import pytest
from fixtures.compose_stacks import READY_S, UNPUBLISHED, running
from fixtures.lab_4_cells import run_cell
from fixtures.optional_programs import needs

import labkit
from labkit.errors import Declined
from labkit.labs.own_stack import stack_checks

pytestmark = [
    pytest.mark.before_release,
    needs("docker"),
    pytest.mark.long,
    pytest.mark.usefixtures("lab_data"),
    pytest.mark.timeout(600),
]


def test_lab_starts_after_the_steps_of_its_first_refusal(tmp_path, monkeypatch, start_lab_4):
    def start_lab(**parameters):
        names = start_lab_4(project=project.name, **parameters)
        run_cell("labkit.find_backend(", names)
        return names["stack"], names["backend"]

    def read_refusal(**parameters):
        with pytest.raises(Declined, match="a failover has replaced pgmaster") as raised:
            start_lab(**parameters)
        assert re.search("restart the backend .* move_reads_back, and run all cells", str(raised.value))
        return str(raised.value)

    with running(dataclasses.replace(UNPUBLISHED, replicas=("pgslave",)), tmp_path, backend=True) as project:
        failed_over = labkit.compose(project.name)
        failed_over.primary().kill()
        failed_over.failover(accept_data_loss=True)
        refusal = read_refusal(repeats=3)  # which lacks a replica too
        assert re.search(r"discards everything.*`stack.undo_failover\(discard_writes=True\)`.*rebuild", refusal)

        project.compose("start", "pgmaster")  # as `docker compose up -d` does
        monkeypatch.setattr(stack_checks, "is_unattended_notebook", lambda: True)
        (command,) = re.findall("run `(.*?)`", read_refusal())
        subprocess.run(command, shell=True, check=True, timeout=2 * READY_S)
        restart = f"docker restart -t 0 {project.container('backend')}"
        stack, backend = start_lab(move_reads=":", move_reads_back=restart)
        assert stack.primary().name == "pgmaster"
        assert list(labkit.check_reads(stack, [backend.get_user]).served_by) == ["primary"]
