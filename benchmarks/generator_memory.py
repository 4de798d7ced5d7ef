"""Watch the load generator's memory during a long load of scripts: `python -m benchmarks.generator_memory`.

The statements are trivial, so that ten million requests take minutes. Most bypass libpq; one in a thousand fails.
"""

import contextlib
import tempfile
import time
from pathlib import Path

import click
import psutil

import labkit
from labkit.loadgen.generator import records
from labkit.loadgen.generator.arrivals import ClosedLoop
from labkit.loadgen.generator.engine import LoadEngine
from labkit.loadgen.generator.spec import LoadSpec, Target
from labkit.loadgen.workloads.script import validation
from labkit.loadgen.workloads.script.parser import parse_script
from labkit.loadgen.workloads.script.workload import ScriptWorkload

_SCRIPTS = {
    "\\set n random(1, 100000) * 3\nSELECT :n;": 19,
    "\\set n random(0, 49)\nBEGIN;\nSELECT 1 / :n;\nEND;": 1,
}
_CONNECTIONS, _MAX_DURATION_S, _READINGS = 16, 3 * 3600, 10


@click.command(help=__doc__)
@click.option("--requests", default=10_000_000, show_default=True)
def main(requests: int) -> None:
    with labkit.cluster(replicas=0, settings={"log_min_messages": "fatal"}) as cluster:
        node, scripts = cluster.primary(), [parse_script(text, "script") for text in _SCRIPTS]
        variables = {"random_seed": 1, "default_seed": 1}
        validated = validation.validate_scripts(scripts, [node], variables, 30.0).scripts
        workload = ScriptWorkload("scripts", validated, tuple(_SCRIPTS.values()), tuple(variables.items()))
        with tempfile.TemporaryDirectory() as folder:
            targets, part = (Target(node.name, node.conninfo("app"), _CONNECTIONS),), Path(folder, "ops", "0.parquet")
            spec = LoadSpec(workload, targets, ClosedLoop(_CONNECTIONS), _MAX_DURATION_S, 0, 30, 1, part)
            _run_and_print_memory(spec, requests)


def _run_and_print_memory(spec: LoadSpec, requests: int) -> None:
    readings, began = 0, time.monotonic()

    def should_stop() -> bool:
        nonlocal readings
        if readings < _READINGS and recorder.record_count >= (readings + 1) * requests / _READINGS:
            readings, mib = readings + 1, psutil.Process().memory_info().rss / 2**20
            print(f"{recorder.record_count:>12,} requests {time.monotonic() - began:6.0f} s {mib:6.1f} MiB", flush=True)
        return readings == _READINGS

    with (
        records.open_recorder(spec) as recorder,
        contextlib.closing(LoadEngine(spec, recorder)) as engine,
        records.disable_garbage_collection(),
    ):
        print(f"failed requests by SQLSTATE: {dict(engine.run(lambda: 0, should_stop).sqlstates)}")


if __name__ == "__main__":
    main()
