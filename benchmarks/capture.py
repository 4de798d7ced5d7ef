"""Check that `labkit capture` recovers a known statement mix: `python -m benchmarks.capture [POSTGRES_BIN]…`.

A sample application sends the mix, which is captured from pg_stat_statements and from each log format. pgbench and
labkit then run the captured workload, and the server counts the calls. `--log-mib` also times the capture of a large
log, made by repeating the application's log.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

import click

from benchmarks.shop_application import MIX, Shop, open_shop, replay_with_pgbench
from labkit._internal import interrupts
from labkit._internal.number_formatting import MIB

MAX_ERROR = 0.02


def _run_labkit(folder: Path, server: str, *arguments: str) -> tuple[str, float, float]:
    """Run a labkit command. Return its output, its CPU seconds and its peak memory in MiB."""
    environment = os.environ | {"LABKIT_ATTACH": server, "LABKIT_DATA": str(folder / "data")}
    command = [str(Path(sys.executable).with_name("labkit")), *arguments]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if os.waitstatus_to_exitcode(status) > 1:  # 1 means an invalid run (busy machine), which still sent the mix
        raise click.ClickException(f"labkit {arguments[0]} failed")
    return output, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / (MIB if sys.platform == "darwin" else 1024)


def _max_share_errors(calls: Mapping[str, int], total_calls: int) -> tuple[float, float]:
    """Return the largest relative and the largest absolute error in any statement's share of the calls."""
    deviations = [
        (abs(calls[statement.mark] / total_calls - statement.weight / 100), statement.weight / 100) for statement in MIX
    ]
    return max(error / share for error, share in deviations), max(error for error, _ in deviations)


def _capture_and_check(folder: Path, name: str, server: str, *logs: Path) -> float:
    """Capture a workload. Return the largest relative error of a weight, or 1 if a read or write is misclassified."""
    output, *_ = _run_labkit(folder, server, "capture", *map(str, logs), "-o", str(folder / name), "--json")
    lines = (folder / name / "weights.txt").read_text(encoding="utf-8").splitlines()
    weights = {line[3:].rpartition("@")[0]: int(line.rpartition("@")[2]) for line in lines}
    scripts = json.loads(output)["scripts"]
    scripts_by_mark = {
        statement.mark: [script for script in scripts if statement.mark in script["statement"]] for statement in MIX
    }
    correct_count = sum(
        [bool(script["writes"]) for script in scripts_by_mark[statement.mark]] == [statement.writes]
        for statement in MIX
    )
    calls = {mark: sum(weights[script["name"]] for script in matching) for mark, matching in scripts_by_mark.items()}
    error, _ = _max_share_errors(calls, sum(weights.values()))
    click.echo(f"  {name:<20} max weight error {error:.2%}; {correct_count} of {len(MIX)} classified correctly")
    return error if correct_count == len(MIX) else 1.0


def _check_received_mix(shop: Shop, label: str) -> float:
    """Return the largest absolute error in the mix that the server received, and reset pg_stat_statements."""
    statement_stats = shop.read_statement_stats()
    total_calls = sum(calls for calls, _ in statement_stats.values())
    _, error = _max_share_errors({mark: calls for mark, (calls, _) in statement_stats.items()}, total_calls)
    rows = min(rows / calls for calls, rows in statement_stats.values())
    click.echo(
        f"  {label:<32} {total_calls:,} calls, shares off by {100 * error:.2f} points at most; {rows:.2f} rows or more"
    )
    shop.sql("SELECT pg_stat_statements_reset()")
    return error


def _time_large_log(folder: Path, shop: Shop, log: Path, mib: int) -> None:
    content, large = log.read_bytes(), folder / f"large{log.suffix}"
    with large.open("wb") as file:
        file.writelines(content for _ in range(max(1, mib * MIB // len(content))))
    arguments = "capture", str(large), "-o", str(folder / f"of_large{log.suffix}"), "--json"
    output, cpu_s, memory = _run_labkit(folder, shop.uri("watcher"), *arguments)
    size = f"{large.stat().st_size / MIB:.0f} MiB, {json.loads(output)['calls']:,} calls"
    click.echo(f"  {large.name:<20} {size}: {cpu_s:.1f} s of CPU, {memory:.0f} MiB of memory")
    large.unlink()


@click.command()
@click.argument("programs", nargs=-1, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--hundreds", default=100, help="Calls that the application and pgbench each send, in hundreds.")
@click.option("--log-mib", default=0, help="Also time the capture of a log of this size.")
def main(programs: tuple[Path, ...], hundreds: int, log_mib: int) -> None:
    errors = []
    for bin_folder in programs or (None,):
        with open_shop(bin_folder) as shop, shop.run_pgbouncer() as pooler, tempfile.TemporaryDirectory() as temporary:
            click.echo(f"PostgreSQL {shop.version}")
            folder, watcher = Path(temporary), shop.uri("watcher")
            shop.sql("SELECT pg_stat_statements_reset()")
            with shop.capture_logs(folder) as logs:
                shop.send_mix(hundreds, pooler)
            errors.append(_capture_and_check(folder, "pg_stat_statements", watcher))
            errors.append(_capture_and_check(folder, "through PgBouncer", shop.uri("watcher", port=pooler)))
            errors += [_capture_and_check(folder, f"log{log.suffix}", watcher, log) for log in logs]
            shop.sql("ALTER ROLE app SET log_min_duration_statement = -1; SELECT pg_stat_statements_reset()")
            for name in ("pg_stat_statements", "log.csv"):
                replay_with_pgbench(folder / name, shop.uri("app"), 100 * hundreds)
                errors.append(_check_received_mix(shop, f"pgbench runs {name}"))
                parameters = {"provider": "attach", "workload": folder / name, "setup": "none", "arms": "primary-only"}
                parameters |= {"vus": 2, "duration_s": 4, "rounds": 2, "interventions_s": 0, "seed": len(errors)}
                arguments = [word for key, value in parameters.items() for word in ("-p", f"{key}={value}")]
                _run_labkit(folder, shop.uri("app"), "run", "read-scaling", "--no-report", *arguments)
                errors.append(_check_received_mix(shop, f"labkit runs {name}"))
            for log in logs if log_mib else ():
                _time_large_log(folder, shop, log, log_mib)
    sys.exit(max(errors) > MAX_ERROR)


if __name__ == "__main__":
    with interrupts.raise_on_sigterm():  # so that SIGTERM stops the server too
        main()
