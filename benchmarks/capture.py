"""Do the weights of a known mix come out of `labkit capture`? `python -m benchmarks.capture [FOLDER OF POSTGRES]…`

A shop sends its mix. It is captured from each source; then pgbench and labkit run the result, and the server counts
what arrives. `--log-mib` also times a large log: the shop's, repeated.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

import click

from benchmarks.shop import MIX, Shop, open_shop, pgbench
from labkit._internal import interrupts
from labkit._internal.number_formatting import MIB

BOUND = 0.02


def _labkit(folder: Path, server: str, *words: str) -> tuple[str, float, float]:
    """What it printed, its seconds of CPU, and its MiB of memory."""
    environment = os.environ | {"LABKIT_ATTACH": server, "LABKIT_DATA": str(folder / "data")}
    command = [str(Path(sys.executable).with_name("labkit")), *words]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        said = process.stdout.read()
        _, status, used = os.wait4(process.pid, 0)
    if os.waitstatus_to_exitcode(status) > 1:  # 1: a run on a busy machine is not valid, and has still sent the mix
        raise click.ClickException(f"labkit {words[0]} failed")
    return said, used.ru_utime + used.ru_stime, used.ru_maxrss / (MIB if sys.platform == "darwin" else 1024)


def _errors(calls: Mapping[str, int], whole: int) -> tuple[float, float]:
    """The greatest error of a share: in parts of the share, and in parts of all calls."""
    apart = [(abs(calls[each.mark] / whole - each.weight / 100), each.weight / 100) for each in MIX]
    return max(error / share for error, share in apart), max(error for error, _ in apart)


def _captured(folder: Path, name: str, server: str, *logs: Path) -> float:
    """The greatest error of a weight, as the file has them, in parts of that weight."""
    said, *_ = _labkit(folder, server, "capture", *map(str, logs), "-o", str(folder / name), "--json")
    lines = (folder / name / "weights.txt").read_text(encoding="utf-8").splitlines()
    weights = {line[3:].rpartition("@")[0]: int(line.rpartition("@")[2]) for line in lines}
    scripts = json.loads(said)["scripts"]
    mine = {each.mark: [script for script in scripts if each.mark in script["statement"]] for each in MIX}
    right = sum([bool(script["writes"]) for script in mine[each.mark]] == [each.writes] for each in MIX)
    calls = {mark: sum(weights[script["name"]] for script in found) for mark, found in mine.items()}
    error, _ = _errors(calls, sum(weights.values()))
    click.echo(f"  {name:<20} weights off by {error:.2%} at most; read or write right for {right} of {len(MIX)}")
    return error if right == len(MIX) else 1.0


def _arrived(shop: Shop, who: str) -> float:
    counted = shop.counted()
    whole = sum(calls for calls, _ in counted.values())
    _, error = _errors({mark: calls for mark, (calls, _) in counted.items()}, whole)
    rows = min(rows / calls for calls, rows in counted.values())
    click.echo(f"  {who:<32} {whole:,} calls, shares off by {100 * error:.2f} points at most; {rows:.2f} rows or more")
    shop.sql("SELECT pg_stat_statements_reset()")
    return error


def _large(folder: Path, shop: Shop, log: Path, mib: int) -> None:
    piece, large = log.read_bytes(), folder / f"large{log.suffix}"
    with large.open("wb") as file:
        file.writelines(piece for _ in range(max(1, mib * MIB // len(piece))))
    words = "capture", str(large), "-o", str(folder / f"of_large{log.suffix}"), "--json"
    said, cpu_s, memory = _labkit(folder, shop.uri("watcher"), *words)
    size = f"{large.stat().st_size / MIB:.0f} MiB, {json.loads(said)['calls']:,} calls"
    click.echo(f"  {large.name:<20} {size}: {cpu_s:.1f} s of CPU, {memory:.0f} MiB of memory")
    large.unlink()


@click.command()
@click.argument("programs", nargs=-1, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--hundreds", default=100, help="How many hundred calls the shop sends, and pgbench.")
@click.option("--log-mib", default=0, help="Size of the large log.")
def main(programs: tuple[Path, ...], hundreds: int, log_mib: int) -> None:
    errors = []
    for each in programs or (None,):
        with open_shop(each) as shop, shop.pooled() as pooler, tempfile.TemporaryDirectory() as made:
            click.echo(f"PostgreSQL {shop.version}")
            folder, watcher = Path(made), shop.uri("watcher")
            shop.sql("SELECT pg_stat_statements_reset()")
            with shop.logged(folder) as logs:
                shop.sell(hundreds, pooler)
            errors.append(_captured(folder, "pg_stat_statements", watcher))
            errors.append(_captured(folder, "through PgBouncer", shop.uri("watcher", port=pooler)))
            errors += [_captured(folder, f"log{log.suffix}", watcher, log) for log in logs]
            shop.sql("ALTER ROLE app SET log_min_duration_statement = -1; SELECT pg_stat_statements_reset()")
            for name in ("pg_stat_statements", "log.csv"):
                pgbench(folder / name, shop.uri("app"), 100 * hundreds)
                errors.append(_arrived(shop, f"pgbench runs {name}"))
                given = {"provider": "attach", "workload": folder / name, "setup": "none", "arms": "primary-only"}
                given |= {"vus": 2, "duration_s": 4, "rounds": 2, "interventions_s": 0, "seed": len(errors)}
                words = [word for key, value in given.items() for word in ("-p", f"{key}={value}")]
                _labkit(folder, shop.uri("app"), "run", "read-scaling", "--no-report", *words)
                errors.append(_arrived(shop, f"labkit runs {name}"))
            for log in logs if log_mib else ():
                _large(folder, shop, log, log_mib)
    sys.exit(max(errors) > BOUND)


if __name__ == "__main__":
    with interrupts.raise_on_sigterm():  # the server is stopped then too
        main()
