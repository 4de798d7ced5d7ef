"""check() names the volumes and one-shot services through which Compose destroys data, and its advice works."""

import dataclasses
import json
import re
import subprocess

import pytest
from fixtures.compose_stacks import READY_S, UNPUBLISHED, running
from fixtures.optional_programs import needs
from releases import saving

import labkit

pytestmark = [needs("docker"), pytest.mark.long, pytest.mark.usefixtures("lab_data"), pytest.mark.timeout(600)]

LAYOUT = dataclasses.replace(UNPUBLISHED, replicas=("pgslave",), slots=False, anonymous_volumes=("pgmaster",))
WIPE = "rm -rf /replica/18/docker/*;"


def add_job(services):
    job = {"image": services["pgmaster"]["image"], "command": ["sh", "-c", WIPE], "network_mode": "none"}
    services["clean"] = job | {"volumes": ["pgslave:/replica"]}
    services["pgslave"]["depends_on"] = {"clean": {"condition": "service_completed_successfully"}}


def test_rows_survive_down_and_up_after_the_edits_that_check_names(tmp_path):
    with running(LAYOUT, tmp_path, edit=add_job) as project:
        stack = labkit.compose(project.name)
        project.psql("pgmaster", "CREATE TABLE notes AS SELECT 1")
        stack.node("pgslave").control.write_file("only-here", "")
        problems = stack.check()
        assert saving.find_parquet_errors({"check": problems}) == {}
        remedies = problems.set_index("node").remedy
        assert list(remedies.index) == ["pgmaster", "clean"]
        assert stack.check(blocking_only=True).empty

        copy, mount, _ = re.findall("`(.*?)`", remedies["pgmaster"])
        subprocess.run(copy, shell=True, check=True, timeout=READY_S)
        project.compose("down", "--timeout=0", "pgslave")
        project.compose("rm", "--force", "--volumes")  # removes only anonymous volumes
        guard = re.search(r"`(if .*? fi)`", remedies["clean"])[1]
        content = json.loads((tmp_path / "compose.yaml").read_text())
        content["services"]["clean"]["command"][-1] = guard.replace("…", WIPE)
        content["services"]["pgmaster"]["volumes"] = [mount]
        content["volumes"][mount.partition(":")[0]] = {}
        (tmp_path / "compose.yaml").write_text(json.dumps(content))
        project.compose("up", "--detach")
        project.wait_for_replicas("pgmaster", 1)

        assert labkit.compose(project.name).check().empty
        assert project.psql("pgmaster", "TABLE notes") == "1"
        assert project.psql("pgslave", "SELECT size FROM pg_stat_file('only-here')") == "0"


@pytest.mark.before_release
def test_primary_with_a_new_database_is_not_waited_for(tmp_path, caplog):
    with running(LAYOUT, tmp_path, edit=add_job) as project:
        labkit.compose(project.name)
        project.compose("rm", "--force", "--stop", "--volumes", "pgmaster")
        project.compose("up", "--detach", "--no-deps", "pgmaster")
        project.wait_for_replicas("pgmaster", 0)
        stack = labkit.compose(project.name)
        row = stack.check().set_index("node").loc["pgmaster"]
        assert "another database" in row.problem
        assert "once it runs" not in row.remedy

        stack.containers["pgmaster"].stop()
        stack.node("pgslave").promote()
        assert project.psql("pgslave", 'SELECT pg_is_in_recovery(), count(*) FROM "user"') == "f|200"
        assert "clean: it mounts the data of pgslave" in caplog.text
