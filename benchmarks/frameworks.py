"""`python -m benchmarks.frameworks`: what a web framework, a server and a database driver cost a request.

Every contender serves users by id from one PostgreSQL server, in one process, to wrk. In every round all of them
run in turn, in alternating order. Prints a table of medians and ranges; writes JSON. See docs/benchmarks.md.
"""

from __future__ import annotations

import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import psutil

from labkit import paths
from labkit.lab import dataset, providers
from labkit.lab.providers.provisioning import ClusterSpec

CONTENDERS = {
    "Starlette, uvicorn, asyncpg": ("uvicorn", "starlette_asyncpg"),
    "Starlette, granian, asyncpg": ("granian", "starlette_asyncpg"),
    "Litestar, uvicorn, asyncpg": ("uvicorn", "litestar_asyncpg"),
    "Litestar, granian, asyncpg": ("granian", "litestar_asyncpg"),
    "FastAPI, uvicorn, asyncpg": ("uvicorn", "fastapi_asyncpg"),
    "FastAPI, granian, asyncpg": ("granian", "fastapi_asyncpg"),
    "Starlette, uvicorn, psycopg_pool": ("uvicorn", "starlette_psycopg"),
}
SERVERS = {
    "uvicorn": ["--factory", "--loop", "uvloop", "--http", "httptools", "--no-access-log", "--log-level", "error"],
    "granian": ["--factory", "--loop", "uvloop", "--interface", "asgi", "--workers", "1", "--no-log"],
}
_SCRIPT = """
local paths = {}
for id in io.lines("IDS") do paths[#paths + 1] = "/user/get/" .. id end
request = function() return wrk.format("GET", paths[math.random(#paths)]) end
done = function(summary)
  local e = summary.errors
  print(string.format('{"requests": %d, "seconds": %f, "errors": %d}',
    summary.requests, summary.duration / 1e6, e.connect + e.read + e.write + e.status + e.timeout))
end
"""


@contextmanager
def serving(name: str, conninfo: str, connections: int) -> Iterator[tuple[str, psutil.Process]]:
    """A contender that answers."""
    server, app = CONTENDERS[name]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = str(probe.getsockname()[1])
    words = [sys.executable, "-m", server, *SERVERS[server], "--host", "127.0.0.1", "--port", port]
    environment = os.environ | {"SERVICE_CONNINFO": conninfo, "SERVICE_CONNECTIONS": str(connections)}
    process = psutil.Popen([*words, f"benchmarks.services:{app}"], env=environment, stdin=subprocess.DEVNULL)
    try:
        give_up = time.monotonic() + 60
        while process.is_running() and time.monotonic() < give_up:
            with socket.socket() as client:
                if client.connect_ex(("127.0.0.1", int(port))) == 0:
                    yield f"http://127.0.0.1:{port}", process
                    return
            time.sleep(0.05)
        raise click.ClickException(f"{name} does not start")
    finally:
        members = [process, *process.children(recursive=True)]
        process.terminate()
        for member in psutil.wait_procs(members, timeout=10)[1]:
            member.kill()


def cpu_s(process: psutil.Process) -> float:
    """Of a server and its workers."""
    return sum(sum(each.cpu_times()[:2]) for each in [process, *process.children(recursive=True)])


def wrk(url: str, script: Path, users: int, seconds: float) -> dict[str, float]:
    words = ["wrk", "-t1", f"-c{users}", f"-d{seconds:g}s", "--timeout", "30s", "-s", str(script), url]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    result: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return result


def measured(name: str, conninfo: str, connections: int, script: Path, users: int, seconds: float) -> dict[str, float]:
    """Requests per second, and microseconds of the server's CPU per request."""
    with serving(name, conninfo, connections) as (url, process):
        wrk(url, script, users, 1)
        before_s = cpu_s(process)
        result = wrk(url, script, users, seconds)
        used_s = cpu_s(process) - before_s
    if result["errors"]:
        raise click.ClickException(f"{name}: {result['errors']:.0f} requests failed")
    return {"per_s": result["requests"] / result["seconds"], "cpu_us": 1e6 * used_s / result["requests"]}


def table(rounds: list[dict[str, dict[str, float]]]) -> str:
    """Medians and ranges, and each contender's CPU against the first one's, round by round."""
    first = next(iter(rounds[0]))
    lines = ["| service | requests/s | CPU per request | CPU against the first |", "|---|---:|---:|---:|"]
    for name in rounds[0]:
        rates, costs = ([each[name][key] for each in rounds] for key in ("per_s", "cpu_us"))
        ratios = [each[name]["cpu_us"] / each[first]["cpu_us"] for each in rounds]
        lines.append(
            f"| {name} | {statistics.median(rates):,.0f} ({min(rates):,.0f} – {max(rates):,.0f}) "
            f"| {statistics.median(costs):.0f} µs ({min(costs):.0f} – {max(costs):.0f}) "
            f"| {statistics.median(ratios):.2f} ({min(ratios):.2f} – {max(ratios):.2f}) |"
        )
    return "\n".join(lines)


@click.command()
@click.option("--rounds", default=5, show_default=True)
@click.option("--seconds", default=5.0, show_default=True, help="measured seconds of each contender in each round")
@click.option("--users", default=1000, show_default=True, help="keep-alive connections of wrk")
@click.option("--connections", default=32, show_default=True, help="to the database")
@click.option("--rows", default=1_000_000, show_default=True, help="users in the table")
@click.option("--out", type=click.Path(path_type=Path), help="file for the figures of every round, as JSON")
def main(rounds: int, seconds: float, users: int, connections: int, rows: int, out: Path | None) -> None:
    """Compare frameworks, servers and drivers on one endpoint."""
    provider = providers.provider("embedded")
    cluster = provider.up(ClusterSpec(name="frameworks", replicas=0))
    try:
        spec = dataset.DatasetSpec(rows)
        dataset.seed(cluster, spec)
        dataset.read_once(cluster.nodes)
        conninfo = cluster.primary().conninfo("app", sslmode="disable")
        found = []
        with (
            tempfile.TemporaryDirectory() as folder,
            click.progressbar(length=rounds * len(CONTENDERS), label="measuring", file=sys.stderr) as bar,
        ):
            raw, ids, script = dataset.ids(spec), Path(folder) / "ids", Path(folder) / "get.lua"
            step = 16 * max(1, rows // 20_000)
            ids.write_text("\n".join(str(uuid.UUID(bytes=raw[i : i + 16])) for i in range(0, len(raw), step)))
            script.write_text(_SCRIPT.replace("IDS", str(ids)))
            for number in range(rounds):
                order = list(CONTENDERS)[:: 1 if number % 2 == 0 else -1]
                one = {}
                for name in order:
                    one[name] = measured(name, conninfo, connections, script, users, seconds)
                    bar.update(1)
                found.append({name: one[name] for name in CONTENDERS})
    finally:
        provider.down("frameworks")
    print(f"{rounds} rounds of {seconds:g} s, {users} users, {connections} connections; median (range)\n")
    print(table(found))
    out = out or paths.data() / "bench" / "frameworks.json"
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps(found, indent=1), encoding="utf-8")


if __name__ == "__main__":
    main()
