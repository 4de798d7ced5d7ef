"""`python -m benchmarks.interleaving`: validate interleaved turns and the CPU quota of embedded servers.

repeat      the comparison of `make report`, many times on one cluster: how often it reports a rise or a fall
control     A/A test of the primary: how many confidence intervals contain zero
generators  A/A tests with 2 and 4 load generators in turns: how many report a change in throughput
backends    A/A test of two containers of the example stack's backend: how many report a change in throughput
warm        throughput and latency in turns against those under continuous load
quota       the throughput gain from two replicas with a CPU quota per node, on embedded servers and in Docker
"""

import contextlib
import os
import statistics
import subprocess
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import click

import labkit
from labkit._internal import paths
from labkit._internal.number_formatting import format_relative_change
from labkit.analysis.formatting import format_row_interval
from labkit.analysis.statistics import intervals
from labkit.analysis.summaries import paired_changes
from labkit.clusters.providers.provider_metadata import ProviderName
from labkit.clusters.system.local_ports import find_free_ports
from labkit.clusters.waiting import wait_until
from labkit.errors import BadInput, LoadError
from labkit.kit.parameters.paired_rounds import reverse_in_odd_rounds
from labkit.results.schema.answer import KeyFigure

_CLUSTER = "bench-interleaving"
_TARGETS = {"primary only": "primary", "replicas": "replicas"}
_EQUAL_TARGETS = {"A": "primary", "A again": "primary"}
_EXAMPLE = paths.project_folder() / "examples/own_stack"
_REPORT = labkit.ReadScaling.load(paths.project_folder() / "configs/experiments/report.yaml")


@contextlib.contextmanager
def seeded_cluster(provider: ProviderName = "embedded", users: int = _REPORT.users) -> Iterator[labkit.Cluster]:
    cluster = labkit.up(_CLUSTER, replicas=2, provider=provider)
    try:
        labkit.seed(cluster, users=users)
        yield cluster
    finally:
        labkit.down(_CLUSTER, provider=provider, purge=True)


def _run_load_test(cluster: labkit.Cluster, targets: Mapping[str, str], **options: Any) -> labkit.Run:
    load = {"vus": _REPORT.vus, "connections": _REPORT.connections, "duration_s": _REPORT.duration_s} | options
    return _check_validity(labkit.load_test(cluster, "get-user", on=dict(targets), **load))


def _check_validity(run: labkit.Run) -> labkit.Run:
    if not run.passed:
        raise click.ClickException(run.problem or "the run is not valid")
    return run


def _compare_repeatedly(
    cluster: labkit.Cluster, targets: Mapping[str, str], times: int, **options: Any
) -> list[KeyFigure]:
    return _repeat_in_turns(lambda: _run_load_test(cluster, targets, **options), times)


def _repeat_in_turns(compare: Callable[[], labkit.Run], times: int) -> list[KeyFigure]:
    rows = []
    for _ in range(times):
        rows.append(row := compare().answer.rows[0])
        if not row.interleaved:
            raise click.ClickException("the arms were not measured in turns")
        change = f"{format_relative_change(row.change)} ({format_row_interval(row)})"
        verb = paired_changes.choose_verb_for_change(row)
        print(f"{row.before:,.0f} → {row.value:,.0f} requests/s, {change}: {verb}", flush=True)
    half_width = statistics.median(50 * ((row.high or 0) - (row.low or 0)) for row in rows)
    print(f"median half-width of the CI: {half_width:.1f} %")
    return rows


@contextlib.contextmanager
def _run_example() -> Iterator[Callable[[], list[str]]]:
    """Start examples/own_stack. Yield a function that returns the URLs of two new containers of its backend."""
    ports, second = find_free_ports(2, 0, ["backend", "second backend"]), f"{_CLUSTER}-second"

    def compose(*words: str) -> None:
        command = ["docker", "compose", "--project-directory", str(_EXAMPLE), "--project-name", _CLUSTER, *words]
        subprocess.run(command, env=os.environ | {"BACKEND_PORT": str(ports[0])}, check=True, capture_output=True)

    def recreate_backends() -> list[str]:
        subprocess.run(["docker", "rm", "--force", second], check=False, capture_output=True)
        compose("up", "-d", "--no-deps", "--no-build", "--force-recreate", "--timeout", "0", "backend")
        compose("run", "-d", "-T", "--no-deps", "--name", second, "-p", f"127.0.0.1:{ports[1]}:8080", "backend")
        return [f"http://127.0.0.1:{port}" for port in ports]

    try:
        compose("up", "-d", "--wait")
        yield recreate_backends
    finally:
        compose("down", "--volumes", "--remove-orphans", "--timeout", "0")


def _log_in(url: str, user_id: object) -> labkit.HttpApi:
    def try_login() -> labkit.HttpApi | None:
        with contextlib.suppress(BadInput, LoadError):
            return labkit.http(url).login("/login", json={"id": user_id, "password": "secret"})
        return None

    return wait_until(try_login, 60, f"a login at {url}")


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command("repeat")
@click.option("--times", default=10, show_default=True)
def repeat_comparison(times: int) -> None:
    """Compare the replicas with the primary on shared cores."""
    with seeded_cluster() as cluster:
        rows = _compare_repeatedly(cluster, _TARGETS, times)
    print(f"{sum(row.substantial_direction != 'nothing' for row in rows)} of {times} are called a rise or a fall")


@main.command("control")
@click.option("--times", default=20, show_default=True)
def run_aa_test(times: int) -> None:
    """Compare the primary with itself."""
    with seeded_cluster() as cluster:
        rows = _compare_repeatedly(cluster, _EQUAL_TARGETS, times)
    print(f"{sum(row.significant_direction == 'nothing' for row in rows)} of {times} intervals contain zero change")


@main.command("generators")
@click.option("--times", default=10, show_default=True, help="comparisons for each number of generators")
@click.option("--seconds", default=2.0, show_default=True, help="measured seconds per arm")
def run_aa_test_with_several_generators(times: int, seconds: float) -> None:
    """Compare the primary with itself, with 2 and with 4 load generators."""
    rows = []
    with seeded_cluster(users=10_000) as cluster:  # with few rows, the generators start quickly
        for processes in (2, 4):
            print(f"{processes} generators:")
            rows += _compare_repeatedly(cluster, _EQUAL_TARGETS, times, processes=processes, duration_s=seconds)
    print(f"{sum(row.significant_direction != 'nothing' for row in rows)} of {len(rows)} report a change in throughput")


@main.command("backends")
@click.option("--times", default=30, show_default=True)
@click.option("--vus", default=100, show_default=True)
@click.option("--seconds", default=10.0, show_default=True, help="measured seconds per arm")
def run_aa_test_of_backends(times: int, vus: int, seconds: float) -> None:
    """Compare the example's backend with a second container of the same service. Both are new in each comparison."""
    with _run_example() as recreate_backends:
        users = labkit.compose(_CLUSTER).primary().sql("SELECT id FROM users ORDER BY random() LIMIT 10000")

        def compare() -> labkit.Run:
            requests = [_log_in(url, users.id[0]).get("/user/get/{id}", users) for url in recreate_backends()]
            arms = dict(zip(_EQUAL_TARGETS, requests, strict=True))
            return _check_validity(labkit.load_test(labkit.compose(_CLUSTER), arms, vus=vus, duration_s=seconds))

        rows = _repeat_in_turns(compare, times)
    print(f"{sum(row.significant_direction != 'nothing' for row in rows)} of {times} report a change in throughput")


@main.command("warm")
@click.option("--rounds", default=10, show_default=True, help="number of pairs of measurements")
def compare_with_continuous_load(rounds: int) -> None:
    """Measure both targets for 3 s in turns, and for 3 s continuously, in alternating order."""
    tables: dict[str, list[Any]] = {"rounds": [], "turns": []}
    with seeded_cluster() as cluster:
        for number in range(rounds):
            for method in reverse_in_odd_rounds(number, tables):
                run = _run_load_test(cluster, _TARGETS, duration_s=3, comparison=method)
                tables[method].append(run.table().set_index("arm"))
    for target in _TARGETS:
        for metric in ("requests_per_s", "p50_ms", "p99_ms"):
            values = ([table.loc[target, metric] for table in measured] for measured in tables.values())
            ratio, low, high = intervals.paired_ratio(*values)
            print(f"{target}, {metric}, turns ÷ continuous: {ratio:.2f} (95 % CI {low:.2f} … {high:.2f})")


@main.command("quota")
@click.option("--cpus", default=0.25, show_default=True)
@click.option("--seconds", default=20.0, show_default=True, help="measured seconds per arm")
def compare_cpu_quotas(cpus: float, seconds: float) -> None:
    """Compare the primary and the replicas under a CPU quota, first on embedded servers and then in Docker."""
    providers: tuple[ProviderName, ...] = ("embedded", "docker")
    for provider in providers:
        with seeded_cluster(provider) as cluster:
            for node in cluster.nodes:
                node.limit_cpu(cpus)
            print(f"{provider}: {_run_load_test(cluster, _TARGETS, connections=4, duration_s=seconds).answer.says}")


if __name__ == "__main__":
    main()
