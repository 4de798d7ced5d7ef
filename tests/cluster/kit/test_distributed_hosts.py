"""The Dask example of docs/load.md, with servers, scheduler, workers and client each in a network namespace."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from fixtures.optional_programs import needs
from subprocesses import steady_generator

import labkit
from labkit._internal import paths

pytestmark = pytest.mark.before_release

HOSTS = {name: f"10.99.0.{n}" for n, name in enumerate(("servers", "scheduler", "worker1", "worker2", "client"), 1)}
SLOW = "duration_s=5, think_s=1"
ACCEPT_LATE_SHARDS = f"""
import sys

sys.path.append({str(Path(steady_generator.__file__).parent)!r})
import steady_generator
from labkit.loadgen.generator import block_runner

block_runner.merge_shard_results = steady_generator.merge_despite_delay
"""
SERVERS = f"""
import labkit
from labkit.clusters.providers.embedded import server

server.HOST = "*"  # listen_addresses: these servers stand in for attached ones
cluster = labkit.up("elsewhere")
print(*(str(node.url_for("admin")).replace("127.0.0.1", "{HOSTS["servers"]}") for node in cluster.nodes))
"""


def ip(*words):
    subprocess.run(["ip", *words], check=True, capture_output=True)


@pytest.fixture
def on_host():
    """A function that prefixes a command so that it runs on one of `HOSTS`. They share a bridge, and nothing else."""
    prefix = f"labkit-{os.getpid()}"
    with contextlib.ExitStack() as made:
        for name in ("switch", *HOSTS):
            ip("netns", "add", f"{prefix}-{name}")
            made.callback(ip, "netns", "delete", f"{prefix}-{name}")
        switch = ("-n", f"{prefix}-switch")
        ip(*switch, "link", "add", "lan", "up", "type", "bridge")
        for name, address in HOSTS.items():
            host = f"{prefix}-{name}"
            ip(*switch, "link", "add", name, "up", "master", "lan", "type", "veth", "peer", "eth0", "netns", host)
            ip("-n", host, "address", "add", f"{address}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                ip("-n", host, "link", "set", device, "up")
        yield lambda name, *words: ["nsenter", f"--net=/run/netns/{prefix}-{name}", sys.executable, *words]


@needs("ip")
@pytest.mark.usefixtures("lab_data")
def test_workers_on_other_hosts_load_attached_servers(on_host, tmp_path):
    (example,) = re.findall(
        r"(?ms)^python - <<'EOF'\n(.*?)^EOF$", (paths.docs_folder() / "load.md").read_text(encoding="utf-8")
    )
    scheduler = f"tcp://{HOSTS['scheduler']}:8786"
    for old, new in {"tcp://scheduler:8786": scheduler, "1_000_000": "2000", "duration_s=30": SLOW}.items():
        assert old in example
        example = example.replace(old, new)
    with contextlib.ExitStack() as started:

        def start(host, program, *words):
            log = started.enter_context((tmp_path / f"{host}.log").open("w"))
            command = on_host(host, "-m", f"distributed.cli.{program}", "--no-dashboard", "--host", HOSTS[host], *words)
            process = subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            started.callback(process.wait, 30)
            started.callback(process.kill)

        start("scheduler", "dask_scheduler")
        for worker in ("worker1", "worker2"):
            start(worker, "dask_worker", scheduler, "--nthreads", "1", "--no-nanny")
        started.callback(labkit.down, "elsewhere", purge=True)
        urls = subprocess.run(on_host("servers", "-c", SERVERS), capture_output=True, text=True, check=True).stdout
        ended = subprocess.run(
            on_host("client", "-c", f"{ACCEPT_LATE_SHARDS}{example}\nprint(run.path)"),
            env=os.environ | {"LABKIT_ATTACH": urls},
            capture_output=True,
            text=True,
            timeout=240,
        )
    assert ended.returncode == 0, ended.stderr
    run = labkit.open_run(ended.stdout.splitlines()[-1])
    assert run.passed, run.problem
    (block,) = run.blocks
    assert [shard.requests > 0 and bool(shard.host) for shard in block.shards] == [True, True]
    assert max(shard.from_ns for shard in block.shards) < min(shard.to_ns for shard in block.shards)
    assert len(run.table("ops")) == block.requests
    assert set(run.requests().node) == {"pg2", "pg3"}
