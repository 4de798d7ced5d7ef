"""labkit audit: judge a recorded run again."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

import click
import numpy as np

from labkit._internal.units import count as counted
from labkit.analysis.words import not_valid, whole
from labkit.cli import wording
from labkit.cli.options import as_json_option, tell
from labkit.errors import BadInput, RunUnreadable
from labkit.experiments.failover.findings import CLASS_WORDS
from labkit.results import ledger
from labkit.results.checkers import audit, consistency, evidence
from labkit.results.schema import VERDICT_WORDS, ConsistencyBlock, ManagedBlock, TrialBlock, Verdict
from labkit.results.store import Run, open_run

_MOST_RANGES = 10


@click.command("audit")
@click.argument("run_name", metavar="RUN")
@click.option("--block", type=int, default=None, help="Check only this trial or block.")
@as_json_option
@click.pass_context
def audit_command(context: click.Context, run_name: str, block: int | None, as_json: bool) -> None:
    """Check again whether RUN lost confirmed rows: compare every key that was written with those read back.

    A run with several trials gets one line per trial. If commits waited for no replica (async, or the level off or
    local), lost rows are reported, and the audit passes: nothing was promised. Of one trial the first ranges of wrong
    keys are shown; --json has all, of every trial.

    For read-consistency it counts the anomalies of each block again, and checks that run.json says the same.

    \b
    Exit codes:
      0  the audit passed
      1  it failed or has no verdict, trials are missing, or a file is damaged
      2  there is nothing to check; the verdicts in run.json are shown instead
    """
    run = open_run(run_name)
    if run.blocks and isinstance(run.blocks[0], ConsistencyBlock):
        context.exit(_reads_again(run, block, as_json))
    every = [b for b in run.blocks if isinstance(b, TrialBlock | ManagedBlock)]
    facts = {b.block: b for b in every if block is None or b.block == block}
    if block is not None and not facts:
        raise BadInput(f"--block: {run.id} has no trial {block}; there are {_span([b.block for b in every])}")
    damaged = run.damaged()
    if not ledger.is_kept(run):
        if damaged:
            raise damaged[0]
        _tell_recorded(run, list(facts.values()), as_json)
        raise RunUnreadable(f"{run.id} keeps no ledger of writes, so there is nothing to judge again")
    found = {number: _judged(run, number) for number in facts} or {0: _judged(run)}
    findings = {n for n, b in facts.items() if audit.allowed(found[n], b.replication)}
    passed = {n: judged.verdict == "true" or n in findings for n, judged in found.items()}
    if as_json:
        content = [
            {"block": n, "passed": passed[n], "verdict": a.verdict, "reason": a.reason, "counts": a.counts}
            | {"keys": {name: _ranges(getattr(a, name)) if a.was_read else None for name in audit.WRONG}}
            for n, a in found.items()
        ]
        tell(as_json, content)
    else:
        open_ended = 0
        for number, judged in found.items():
            excuse = " (this mode and level may lose rows)" if number in findings else ""
            said = _said(judged.verdict, judged.reason, judged.counts)
            click.echo(f"trial {number}{_cell(run, facts.get(number))}: {said}{excuse}")
            if len(found) == 1:
                for name, count in judged.counts.items():
                    click.echo(f"  {CLASS_WORDS[name]:<36} {whole(count):>12}")
                for name in audit.WRONG:
                    _tell_keys(name, getattr(judged, name))
        with contextlib.suppress(RunUnreadable):  # the verdict of its trial says so
            open_ended = audit.left_open(run)
        if open_ended:
            click.echo(
                f"{counted(open_ended, 'transaction has', 'transactions have')} no outcome: the lab was killed "
                "meanwhile. If the whole machine crashed, the last second of the ledger may be missing too"
            )
    for error in damaged:
        click.echo(f"damaged: {wording.explain(error)}", err=True)
    if evidence.carries_none(run):
        click.echo(f"{run.id} carries no checksums: changes to its files cannot be detected", err=True)
    told = {error.reason for error in damaged}
    missing = [] if block is not None else [problem for problem in evidence.problems(run) if problem not in told]
    for sentence in not_valid(missing):
        click.echo(sentence, err=True)
    if damaged or missing or not all(passed.values()):
        context.exit(1)


def _ranges(keys: audit.Keys) -> list[tuple[int, int]]:
    """The first and the last of each series without a gap, of ascending keys."""
    gaps = np.flatnonzero(np.diff(keys) != 1)
    return list(
        zip([*keys[:1].tolist(), *keys[gaps + 1].tolist()], [*keys[gaps].tolist(), *keys[-1:].tolist()], strict=True)
    )


def _tell_keys(name: str, keys: audit.Keys) -> None:
    ranges = _ranges(keys)
    for first, last in ranges[:_MOST_RANGES]:
        click.echo(f"  {name}: {first}" + f" to {last}" * (last > first))
    if rest := sum(last - first + 1 for first, last in ranges[_MOST_RANGES:]):
        click.echo(f"  {name}: {counted(rest, 'more key')}; --json lists all")


def _reads_again(run: Run, number: int | None, as_json: bool) -> int:
    """Count the anomalies of a run again and print them; returns the exit code. Raises RunUnreadable, RunDamaged."""
    blocks = run.blocks_of(ConsistencyBlock)
    chosen = [block for block in blocks if number in (None, block.block)]
    if not chosen:
        raise BadInput(f"--block: {run.id} has no block {number}; there are {_span([each.block for each in blocks])}")
    found = {block.block: consistency.of_block(run, block).found for block in chosen}
    differ, lines = [block for block in chosen if found[block.block] != block.found], []
    for block in chosen:
        seen = [f"{each.anomaly} {each.count:,} of {each.chances:,}" for each in found[block.block] if each.count]
        differs = " (run.json says otherwise)" if block in differ else ""
        lines.append(f"block {block.block} {block.cell}: {', '.join(seen) or 'no anomaly'}{differs}")
    tell(as_json, [{"block": n, "found": [each.as_json() for each in every]} for n, every in found.items()], *lines)
    return 1 if differ else 0


def _judged(run: Run, number: int | None = None) -> audit.Audit:
    """One trial, or a run that was cut off before it had one.

    A trial that cannot be read has no verdict; the others still get theirs.
    """
    try:
        return audit.of_run(run, number)
    except RunUnreadable as error:
        return audit.unread(wording.explain(error))


def _said(verdict: Verdict, reason: str, counts: Mapping[str, int | None]) -> str:
    """A loss comes first, as it is what the reader wants to know."""
    if verdict != "false" or not (lost := counts.get("lost")):
        return f"audit {VERDICT_WORDS[verdict]}, {reason}"
    others = [f"{counts[name]:,} {name}" for name in audit.WRONG if name != "lost" and counts.get(name)]
    return ", ".join([f"{counted(lost, 'confirmed row is', 'confirmed rows are')} lost", *others])


def _cell(run: Run, facts: TrialBlock | ManagedBlock | None) -> str:
    """Of a matrix: the cell that the trial belongs to."""
    if run.experiment not in ("durability-matrix", "managed-failover") or facts is None:
        return ""
    return f" {facts.cell}"


def _tell_recorded(run: Run, judged: Sequence[TrialBlock | ManagedBlock], as_json: bool) -> None:
    """What run.json holds: the verdicts from when the run was recorded."""
    rows = [b.model_dump(include={"block", "verdict", "reason", "counts"}) | {"recorded": True} for b in judged]
    lines = ["as judged when it was recorded (run.json), not checked again:"] if judged else []
    for b in judged:
        said = _said(b.verdict, b.reason, b.counts.as_json() if b.counts else {})
        lines.append(f"trial {b.block}{_cell(run, b)}: {said}")
    tell(as_json, rows, *lines)


def _span(numbers: list[int]) -> str:
    return f"{min(numbers)} to {max(numbers)}" if numbers else "none"
