"""The HTTP part of `make bench`: compare labkit's load generator with wrk, hey, k6 and Locust.

There are three endpoints. `bare` is a stub server so cheap that the generator is the bottleneck. `delayed` is the same
stub with a known delay, which shows whose latencies are accurate. `service` is labkit's HTTP service on one embedded
server. Prints the median, minimum and maximum for each, and writes JSON and a chart.
"""

import contextlib
import functools
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import click

from benchmarks import harness, http_clients, stub_http_server
from benchmarks.harness import LABKIT, ChartPanel, Measurement, Round, Spread, compute_spread, format_spread
from benchmarks.http_clients import PERCENTILES, HttpJob
from labkit._internal import paths
from labkit.clusters import providers
from labkit.clusters.providers.interface import ClusterSpec
from labkit.loadgen import dataset
from labkit.loadgen.service import BackendNode, ServiceSpec, run_service

LABELS = {"labkit": "labkit", "wrk": "wrk -t1", "hey": "hey", "k6": "k6", "locust": "Locust, FastHttpUser"}
ROWS = 1000
POOL = 32
DELAY_MS = 50.0


@contextlib.contextmanager
def _run_labkit_service(seed: int) -> Iterator[str]:
    provider = providers.get_provider("embedded")
    cluster = provider.up(ClusterSpec(name="bench", replicas=0))
    try:
        dataset.seed(cluster, dataset.DatasetSpec(ROWS, seed=seed))
        with run_service(ServiceSpec((BackendNode("pg1", cluster.primary().conninfo("app"), POOL),))) as service:
            yield service.url
    finally:
        provider.down("bench")


ENDPOINTS: dict[str, Callable[[int], contextlib.AbstractContextManager[str]]] = {
    "bare": stub_http_server.run_server,
    "delayed": lambda seed: stub_http_server.run_server(seed, DELAY_MS),
    "service": _run_labkit_service,
}


def _measure_client(endpoint: str, job: HttpJob, name: str) -> Measurement:
    """Run one load generator. For the `delayed` endpoint, add the server's true response times to the result."""
    result = http_clients.run_client(name, job)
    if endpoint != "delayed":
        return result
    return result | {
        f"taken_p{q}_ms": true_ms
        for q, true_ms in zip(
            PERCENTILES, stub_http_server.fetch_response_time_percentiles(job.url, *PERCENTILES), strict=True
        )
    }


def latency_ratio(measured: Sequence[Round], name: str, percent: int) -> Spread:
    """Return the per-round ratio of labkit's latency percentile to another client's.

    wrk corrects its latencies for coordinated omission, so it is compared with labkit's corrected latencies.
    """
    key = f"p{percent}_ms"
    labkit_key = f"corrected_{key}" if name == "wrk" else key
    return compute_spread([round_[LABKIT][labkit_key] / round_[name][key] for round_ in measured])


def format_tables(measured: Sequence[Round]) -> str:
    """Format each client's measurements, and then labkit's ratios to the other clients, as Markdown tables."""
    rate, cost = (
        harness.summarize_by_client(measured, metric) for metric in (harness.requests_per_s, harness.cpu_us_per_request)
    )
    lines = [
        "| generator | requests/s | CPU per request | p50, ms | p90, ms | p99, ms |",
        "|---|---:|---:|---:|---:|---:|",
    ]
    for name in rate:
        latency = [compute_spread([round_[name][f"p{q}_ms"] for round_ in measured]) for q in PERCENTILES]
        cells = [
            LABELS[name],
            format_spread(rate[name]),
            format_spread(cost[name], 1, " µs"),
            *(format_spread(summary, 2) for summary in latency),
        ]
        lines.append(f"| {' | '.join(cells)} |")
    lines += ["", "| labkit as a multiple of | requests/s | CPU per request | p50 | p90 | p99 |", lines[1]]
    rate_ratios, cpu_ratios = (
        harness.summarize_labkit_ratios(measured, metric)
        for metric in (harness.requests_per_s, harness.cpu_us_per_request)
    )
    for name in (name for name in rate if name != LABKIT):
        latency = [latency_ratio(measured, name, q) for q in PERCENTILES]
        cells = [
            LABELS[name],
            *(format_spread(summary, 2) for summary in (rate_ratios[name], cpu_ratios[name], *latency)),
        ]
        lines.append(f"| {' | '.join(cells)} |")
    if f"taken_p{PERCENTILES[0]}_ms" in measured[0][LABKIT]:
        lines += ["", "| reported ÷ true latency | p50 | p90 | p99 |", "|---|---:|---:|---:|"]
        for name in rate:
            accuracy = [
                compute_spread([round_[name][f"p{q}_ms"] / round_[name][f"taken_p{q}_ms"] for round_ in measured])
                for q in PERCENTILES
            ]
            lines.append(f"| {LABELS[name]} | {' | '.join(format_spread(summary, 3) for summary in accuracy)} |")
    return "\n".join(lines)


@click.command()
@click.option("--rounds", "count", default=5, show_default=True)
@click.option("--seconds", default=5.0, show_default=True, help="measured seconds per client and round")
@click.option("--users", default=100, show_default=True, help="virtual users, each with a connection")
@click.option("--only", multiple=True, type=click.Choice(list(LABELS)), help="compare labkit with these clients only")
@click.option("--endpoint", "endpoints", multiple=True, type=click.Choice(list(ENDPOINTS)), help="default: all")
@click.option("--out", type=click.Path(path_type=Path), help="folder for http.json and http_….svg")
def main(
    count: int, seconds: float, users: int, only: tuple[str, ...], endpoints: tuple[str, ...], out: Path | None
) -> None:
    """Benchmark load generators over HTTP."""
    selected = [name for name in LABELS if name == LABKIT or not only or name in only]
    names = [name for name in selected if name == LABKIT or not http_clients.is_missing(name)]
    if left_out := [LABELS[name] for name in selected if name not in names]:
        print(f"not installed, left out: {', '.join(left_out)}\n")
    out = out or paths.data_folder() / "bench"
    out.mkdir(parents=True, exist_ok=True)
    seed = dataset.DatasetSpec(1).seed
    results: dict[str, list[Round]] = {}
    for endpoint in endpoints or ENDPOINTS:
        with ENDPOINTS[endpoint](seed) as url:
            job = HttpJob(url, seed, users, seconds)
            results[endpoint] = harness.run_interleaved_rounds(
                names, count, functools.partial(_measure_client, endpoint, job)
            )
        panels = [
            ChartPanel(
                "requests/s (more is better)", harness.summarize_by_client(results[endpoint], harness.requests_per_s)
            ),
            ChartPanel(
                "generator's CPU, µs/request (less is better)",
                harness.summarize_by_client(results[endpoint], harness.cpu_us_per_request),
            ),
        ]
        harness.save_bar_chart(panels, LABELS, out / f"http_{endpoint}.svg")
        print(f"{endpoint}: {count} rounds of {seconds:g} s, {users} users; median (range)\n")
        print(f"{format_tables(results[endpoint])}\n")
    content = {"facts": harness.describe_environment() | {"users": users, "seconds": seconds}, "endpoints": results}
    (out / "http.json").write_text(json.dumps(content, indent=1), encoding="utf-8")
    print(out / "http.json")


if __name__ == "__main__":
    main()
