"""A clone on a slow shared folder, imitated in the lab's container."""

import json

import pytest
import yaml
from fixtures.optional_programs import needs

pytestmark = [
    pytest.mark.before_release,
    needs("docker"),
    pytest.mark.xdist_group("lab-container"),
    pytest.mark.timeout(900),
]

DELAY_WRITES_TO_THE_CLONE = """
import os, time
real_write = os.write

def write(descriptor, content):
    if os.readlink(f"/proc/self/fd/{descriptor}").startswith("/lab/"):
        time.sleep(0.005)
    return real_write(descriptor, content)

os.write = write
"""
MEASURE_INSERTS = """
import json, labkit
with labkit.cluster(replicas=0, settings={"fsync": "off"}) as cluster:
    run = labkit.load_test(cluster, "insert", vus=10, duration_s=2)
warnings = [each.phrase for each in run.answer.doubts if each.tag == "slow write log"]
print(json.dumps([labkit.frames.saturation(run)["text"].item(), warnings, str(run.path)]))
"""


def test_a_slow_write_log_is_named_and_its_advice_removes_the_limit(lab_container):
    lab = lab_container
    (lab.folder / "slow").mkdir()
    (lab.folder / "slow" / "sitecustomize.py").write_text(DELAY_WRITES_TO_THE_CLONE)

    def measure(file):
        command = ["run", "--rm", "--env=PYTHONPATH=/lab/slow", "lab", "python", "-c", MEASURE_INSERTS]
        return json.loads(lab.compose(f"--file={file}", *command).splitlines()[-1])

    limit, (warning,), _ = measure("docker-compose.yaml")
    assert "write log" in limit

    project = yaml.safe_load((lab.folder / "docker-compose.yaml").read_bytes())
    project["services"]["lab"]["environment"].append(warning.split("`")[1])
    (lab.folder / "advised.yaml").write_text(yaml.safe_dump(project))
    limit, warnings, path = measure("advised.yaml")
    assert "write log" not in limit
    assert not warnings
    assert path.startswith("/var/lib/labkit/")
