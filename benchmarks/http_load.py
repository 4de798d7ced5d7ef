"""`make bench`, the part over HTTP: labkit's load generator beside wrk, hey, k6 and Locust.

On three endpoints: a bare one, which costs so little that the generators show what they can do; the same with a delay,
which knows how long it took, so that it shows whose latencies are right; and labkit's service over one embedded server.
Prints tables of medians and ranges for each; writes JSON and a figure.
"""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import click

from benchmarks import bare, http_contenders, rounds
from benchmarks.http_contenders import PERCENTS, HttpJob
from benchmarks.rounds import LABKIT, Found, Panel, Round, Spread, shown, spread
from labkit._internal import paths
from labkit.clusters import providers
from labkit.clusters.providers.interface import ClusterSpec
from labkit.loadgen import dataset
from labkit.loadgen.service import ServedNode, ServiceSpec, run_service

LABELS = {"labkit": "labkit", "wrk": "wrk -t1", "hey": "hey", "k6": "k6", "locust": "Locust, FastHttpUser"}
ROWS = 1000
POOL = 32
DELAY_MS = 50.0


@contextlib.contextmanager
def _service(seed: int) -> Iterator[str]:
    provider = providers.get_provider("embedded")
    cluster = provider.up(ClusterSpec(name="bench", replicas=0))
    try:
        dataset.seed(cluster, dataset.DatasetSpec(ROWS, seed=seed))
        with run_service(ServiceSpec((ServedNode("pg1", cluster.primary().conninfo("app"), POOL),))) as service:
            yield service.url
    finally:
        provider.down("bench")


ENDPOINTS: dict[str, Callable[[int], contextlib.AbstractContextManager[str]]] = {
    "bare": bare.running,
    "delayed": lambda seed: bare.running(seed, DELAY_MS),
    "service": _service,
}


def _contend(endpoint: str, job: HttpJob, name: str) -> Found:
    """One contender; after it, an endpoint that knows says how long its answers took."""
    found = http_contenders.run(name, job)
    if endpoint != "delayed":
        return found
    return found | {f"taken_p{q}_ms": taken for q, taken in zip(PERCENTS, bare.taken(job.url, *PERCENTS), strict=True)}


def latency_is_times(measured: Sequence[Round], name: str, percent: int) -> Spread:
    """labkit's percentile as a multiple of a contender's, round by round; for wrk corrected as wrk corrects its own."""
    key = f"p{percent}_ms"
    own = f"corrected_{key}" if name == "wrk" else key
    return spread([each[LABKIT][own] / each[name][key] for each in measured])


def table(measured: Sequence[Round]) -> str:
    """What every contender measured, then labkit's figures as multiples of the others'."""
    rate, cost = (rounds.figures(measured, of) for of in (rounds.per_second, rounds.cpu_us))
    lines = [
        "| generator | requests/s | CPU per request | p50, ms | p90, ms | p99, ms |",
        "|---|---:|---:|---:|---:|---:|",
    ]
    for name in rate:
        latency = [spread([each[name][f"p{q}_ms"] for each in measured]) for q in PERCENTS]
        cells = [LABELS[name], shown(rate[name]), shown(cost[name], 1, " µs"), *(shown(each, 2) for each in latency)]
        lines.append(f"| {' | '.join(cells)} |")
    lines += ["", "| labkit's is times that of | requests/s | CPU per request | p50 | p90 | p99 |", lines[1]]
    faster, dearer = (rounds.labkit_is_times(measured, of) for of in (rounds.per_second, rounds.cpu_us))
    for name in (name for name in rate if name != LABKIT):
        latency = [latency_is_times(measured, name, q) for q in PERCENTS]
        cells = [LABELS[name], *(shown(each, 2) for each in (faster[name], dearer[name], *latency))]
        lines.append(f"| {' | '.join(cells)} |")
    if f"taken_p{PERCENTS[0]}_ms" in measured[0][LABKIT]:
        lines += ["", "| latency is times what the endpoint took | p50 | p90 | p99 |", "|---|---:|---:|---:|"]
        for name in rate:
            right = [
                spread([each[name][f"p{q}_ms"] / each[name][f"taken_p{q}_ms"] for each in measured]) for q in PERCENTS
            ]
            lines.append(f"| {LABELS[name]} | {' | '.join(shown(each, 3) for each in right)} |")
    return "\n".join(lines)


@click.command()
@click.option("--rounds", "count", default=5, show_default=True)
@click.option("--seconds", default=5.0, show_default=True, help="measured seconds of each contender in each round")
@click.option("--users", default=100, show_default=True, help="virtual users, each with a connection")
@click.option("--only", multiple=True, type=click.Choice(list(LABELS)), help="labkit and these (default: all)")
@click.option("--endpoint", "endpoints", multiple=True, type=click.Choice(list(ENDPOINTS)), help="default: all")
@click.option("--out", type=click.Path(path_type=Path), help="folder for http.json and http_….svg")
def main(
    count: int, seconds: float, users: int, only: tuple[str, ...], endpoints: tuple[str, ...], out: Path | None
) -> None:
    """Benchmark load generators over HTTP."""
    wanted = [name for name in LABELS if name == LABKIT or not only or name in only]
    names = [name for name in wanted if name == LABKIT or not http_contenders.missing(name)]
    if left_out := [LABELS[name] for name in wanted if name not in names]:
        print(f"not installed, left out: {', '.join(left_out)}\n")
    out = out or paths.data_folder() / "bench"
    out.mkdir(parents=True, exist_ok=True)
    seed = dataset.DatasetSpec(1).seed
    found: dict[str, list[Round]] = {}
    for endpoint in endpoints or ENDPOINTS:
        with ENDPOINTS[endpoint](seed) as url:
            job = HttpJob(url, seed, users, seconds)
            found[endpoint] = rounds.interleaved(names, count, functools.partial(_contend, endpoint, job))
        panels = [
            Panel("requests/s (more is better)", rounds.figures(found[endpoint], rounds.per_second)),
            Panel("generator's CPU, µs/request (less is better)", rounds.figures(found[endpoint], rounds.cpu_us)),
        ]
        rounds.bars(panels, LABELS, out / f"http_{endpoint}.svg")
        print(
            f"{endpoint}: {count} rounds of {seconds:g} s, {users} users; median (range)\n\n{table(found[endpoint])}\n"
        )
    content = {"facts": rounds.facts() | {"users": users, "seconds": seconds}, "endpoints": found}
    (out / "http.json").write_text(json.dumps(content, indent=1), encoding="utf-8")
    print(out / "http.json")


if __name__ == "__main__":
    main()
