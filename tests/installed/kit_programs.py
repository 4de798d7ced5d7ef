"""The programs of docs/python.md#the-kit, each followed by assertions on its results.

Sizes, durations and load are cut down, unless LABKIT_AS_WRITTEN=1 is set.
"""

import os
import re
import subprocess
import sys

from labkit._internal import paths

SHORTER = {"1_000_000": "100_000", "duration_s=30": "duration_s=4", "duration_s=10": "duration_s=2"}
# A closed loop without think time takes all the CPU it can get. Only the interleaved turns need one.
LIGHTER = {
    "users=100_000": "users=30_000",
    '"primary", vus=1000,': '"primary", vus=1000, think_s=2,',
    '"replicas", vus=1000,': '"replicas", vus=1000, think_s=0.3,',
    r"\}, duration_s=2": "}, vus=1, duration_s=2",
    r"(duration_s=\d)": r"\1, warmup_s=0.1",
}

READS = """
assert before.passed and after.passed, (before.problem, after.problem)
assert len(after.table()) == 1 and after.table().errors[0] == 0
assert set(before.requests().node) == {"pg1"} and set(after.requests().node) == {"pg2", "pg3"}
usage = after.resources()
cpu = usage.pivot_table(index="second", columns="node", values="cpu_percent", dropna=False)
assert list(cpu.index) == list(after.per_second().second)
# Docker's readings are up to a second old and include the health check: too coarse for so short a load.
assert cluster.provider == "docker" or cpu.pg1.mean() < min(cpu.pg2.mean(), cpu.pg3.mean())
assert dict(zip(usage.node, usage.role)) == {"pg1": "primary", "pg2": "replica", "pg3": "replica"}
figure = labkit.plots.side_by_side(runs, ["cpu", "memory", "disk", "load_average"])
assert [len(ax.lines) for ax in figure.axes][:2] == [3, 3] and len(figure.axes) == 8
"""
INTERLEAVED = """
change, p50, p99 = run.answer.rows
assert [row.measure for row in (change, p50, p99)] == ["requests/s", "p50, ms", "p99, ms"]
assert change.low < change.change < change.high and "95 % CI" in str(run.answer)
assert list(run.table().arm) == ["primary only", "replicas"]
"""
OWN_LAYOUT = "assert len(left.lines) == 1 and len(right.lines) == 3"
CHECKS = [READS, INTERLEAVED, OWN_LAYOUT]

SPEED_CHECKS = {READS: "assert cpu.pg1.mean() < min(cpu.pg2.mean(), cpu.pg3.mean())"}
"""Assertions that need a quiet machine; benchmarks/speed adds them."""


def read_programs(heading="The kit"):
    """Return the Python blocks of a section of the page, as they are written."""
    page = (paths.docs_folder() / "python.md").read_text(encoding="utf-8")
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"(?ms)^```python\n(.*?)^```", section)


def cells(provider="embedded", name="homework", *, with_speed=False):
    """Return the programs and their assertions, in order."""
    found, replacements = [], SHORTER if with_speed else SHORTER | LIGHTER
    for program, check in zip(read_programs(), CHECKS, strict=True):
        for old, new in () if os.environ.get("LABKIT_AS_WRITTEN") else replacements.items():
            program = re.sub(old, new, program)
        if provider == "docker" and check == READS:
            # A CPU rate needs two readings. Older engines send one per second, and fewer on a busy machine.
            program = re.sub(r"duration_s=[24]\b", "duration_s=7", program)
        if provider != "embedded":
            program = program.replace('"homework",', f'"homework", provider="{provider}",')
        speed_check = SPEED_CHECKS.get(check, "") if with_speed else ""
        found += [program, check + speed_check]
    return [cell.replace('"homework"', f'"{name}"') for cell in found]


def run_as_script(cells, folder):
    """Run the cells as one script, which has no `if __name__ == "__main__"`."""
    (script := folder / "programs.py").write_text("\n".join(cells), encoding="utf-8")
    environment = os.environ | {"MPLBACKEND": "Agg"}
    ended = subprocess.run([sys.executable, script], env=environment, capture_output=True, text=True, timeout=900)
    assert ended.returncode == 0, ended.stderr
