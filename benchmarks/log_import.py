"""Measure the memory and time of `labkit import`: `python -m benchmarks.log_import [--rows 2000000]`.

Writes a log in each format, imports it and renders the report in a subprocess, and prints that process's peak resident
memory.
"""

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import click

_EPOCH_MS = 1_800_000_000_000
_JMETER_HEADER = (
    "timeStamp,elapsed,label,responseCode,responseMessage,threadName,dataType,success,failureMessage,bytes,sentBytes,"
    "grpThreads,allThreads,URL,Latency,IdleTime,Connect\n"
)


def _generate_requests(rows: int) -> Iterator[tuple[int, int, int]]:
    """Yield the number, the start and the latency of each request, in ms."""
    rng = random.Random(1)
    return ((number, _EPOCH_MS + number, int(rng.lognormvariate(3, 0.5))) for number in range(rows))


def generate_jmeter_csv(rows: int) -> Iterator[str]:
    yield _JMETER_HEADER
    for n, start, ms in _generate_requests(rows):
        sample = f"{start},{ms},step {n % 5},200,OK,Users 1-{n % 500},text,true,"
        yield f"{sample},{900 + n % 97},120,500,500,http://shop.test/items/{n},{ms},0,1\n"


def generate_jmeter_xml(rows: int) -> Iterator[str]:
    yield '<?xml version="1.0" encoding="UTF-8"?>\n<testResults version="1.2">\n'
    for n, start, ms in _generate_requests(rows):
        thread = f"Users 1-{n % 500}"
        yield f'<httpSample t="{ms}" ts="{start}" s="true" lb="step {n % 5}" rc="200" rm="OK" tn="{thread}"/>\n'
    yield "</testResults>\n"


def generate_k6_json(rows: int) -> Iterator[str]:
    for n, start, ms in _generate_requests(rows):
        timestamp = time.strftime(f"%Y-%m-%dT%H:%M:%S.{start % 1000:03}Z", time.gmtime(start // 1000))
        point = {
            "time": timestamp,
            "value": ms + n % 1000 / 1000,
            "tags": {"expected_response": "true", "status": "200"},
        }
        yield json.dumps({"metric": "http_req_duration", "type": "Point", "data": point}) + "\n"


FORMATS: dict[str, Callable[[int], Iterator[str]]] = {
    "jmeter-csv": generate_jmeter_csv,
    "jmeter-xml": generate_jmeter_xml,
    "k6-json": generate_k6_json,
}


@click.command()
@click.option("--rows", default=2_000_000, show_default=True)
@click.argument("formats", nargs=-1, type=click.Choice(list(FORMATS)))
def main(rows: int, formats: tuple[str, ...]) -> None:
    """Import a synthetic log in each of FORMATS (default: all)."""
    for name in formats or FORMATS:
        with tempfile.TemporaryDirectory() as folder:
            log = Path(folder, "requests.log")
            with log.open("w", encoding="utf-8") as file:
                file.writelines(FORMATS[name](rows))
            command = [str(Path(sys.executable).with_name("labkit")), "import", name.partition("-")[0], str(log)]
            began = time.monotonic()
            child = subprocess.Popen(command, env=os.environ | {"LABKIT_DATA": folder}, stdout=subprocess.DEVNULL)
            _, status, usage = os.wait4(child.pid, 0)
            if status:
                raise click.ClickException(f"the import of {name} failed")
            peak_mb = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e6
            click.echo(f"{name}: {rows:,} rows, {time.monotonic() - began:.0f} s, peak {peak_mb:.0f} MB")


if __name__ == "__main__":
    main()
