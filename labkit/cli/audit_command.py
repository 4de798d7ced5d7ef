"""`labkit audit`: recheck a recorded run for lost rows or read anomalies."""

from collections.abc import Mapping, Sequence

import click
import numpy as np

from labkit._internal.number_formatting import format_count
from labkit._internal.number_formatting import format_quantity as counted
from labkit.analysis.formatting import describe_validity_problems
from labkit.cli import error_text
from labkit.cli.options import as_json_option, print_result
from labkit.errors import BadInput, RunDamaged, RunUnreadable
from labkit.experiments.failover.findings import AUDIT_CLASS_LABELS
from labkit.experiments.read_consistency import checker
from labkit.results import client_write_log, stored_audits
from labkit.results.checkers import audit, completeness
from labkit.results.schema import (
    VERDICT_DESCRIPTIONS,
    BuiltinFailoverBlock,
    ConsistencyBlock,
    ManagedFailoverBlock,
    Verdict,
)
from labkit.results.schema.events import InsertWorkloadTarget, KeyedWritesTarget
from labkit.results.store import Run, open_run

_MAX_RANGES = 10

type _Trial = BuiltinFailoverBlock | ManagedFailoverBlock


@click.command("audit")
@click.argument("run_name", metavar="RUN")
@click.option("--block", type=int, default=None, help="Check only this trial or block.")
@as_json_option
@click.pass_context
def audit_command(context: click.Context, run_name: str, block: int | None, as_json: bool) -> None:
    """Check again whether RUN lost acknowledged rows: compare every key that was written with the keys read back.

    A run with several trials gets one line per trial. If commits waited for no replica (async, or synchronous_commit
    off or local), lost rows are reported but the audit passes, because that setting allows loss. For a single trial,
    the first ranges of affected keys are shown; --json lists all keys of every trial.

    For read-consistency it recounts the anomalies of each block, and checks that they match run.json.

    For a load test it lists the audits that `labkit.audit` has stored, and queries no server. A loss on the primary or
    the freshest replica fails the audit, whatever the replication mode.

    \b
    Exit codes:
      0  the audit passed
      1  the audit failed or has no verdict, trials are missing, or a file is damaged
      2  there is nothing to check; the verdicts in run.json are shown instead
    """
    run = open_run(run_name)
    run._warn_if_sample()
    if run.blocks and isinstance(run.blocks[0], ConsistencyBlock):
        context.exit(_audit_read_consistency(run, block, as_json))
    trials = _select_trials(run, block)
    damaged = run.find_damaged_files()
    if not trials and _is_load_test_with_writes(run):
        if damaged:
            raise damaged[0]
        context.exit(_print_stored_audits(run, as_json))
    if not client_write_log.has_writes(run):
        if damaged:
            raise damaged[0]
        _print_recorded_verdicts(run, list(trials.values()), as_json)
        raise RunUnreadable(f"{run.id} keeps no write log, so there is nothing to audit")
    passed = _audit_and_print_trials(run, trials, as_json)
    _print_damaged_files(run, damaged)
    missing: list[str] = []
    if block is None:
        missing = _find_missing_data(run, damaged)
    for sentence in describe_validity_problems(missing):
        click.echo(sentence, err=True)
    if damaged or missing or not passed:
        context.exit(1)


def _select_trials(run: Run, number: int | None) -> dict[int, _Trial]:
    """Return the run's failover trials by number, or only the one that --block names. Raises BadInput."""
    trials = {b.block: b for b in run.blocks if isinstance(b, BuiltinFailoverBlock | ManagedFailoverBlock)}
    if number is None:
        return trials
    if number not in trials:
        raise BadInput(f"--block: {run.id} has no trial {number}; there are {_format_range(list(trials))}")
    return {number: trials[number]}


def _is_load_test_with_writes(run: Run) -> bool:
    return any(run._events_of(kind) for kind in (InsertWorkloadTarget, KeyedWritesTarget))


def _audit_and_print_trials(run: Run, trials: Mapping[int, _Trial], as_json: bool) -> bool:
    """Audit each trial, or the whole run if it has none. Print the results, and return whether all have passed."""
    audits = {number: _audit_trial(run, number) for number in trials}
    if not trials:
        audits = {0: _audit_trial(run)}
    loss_allowed = {n for n, trial in trials.items() if audit.is_loss_allowed(audits[n], trial.replication)}
    passed = {n: result.verdict == "true" or n in loss_allowed for n, result in audits.items()}
    if as_json:
        print_result(as_json, [_build_json_row(n, result, passed[n]) for n, result in audits.items()])
        return all(passed.values())
    for number, result in audits.items():
        verdict_text = _describe_verdict(result.verdict, result.reason, result.counts)
        if number in loss_allowed:
            verdict_text += " (this replication setting may lose rows)"
        click.echo(f"trial {number}{_format_combination_suffix(run, trials.get(number))}: {verdict_text}")
        if len(audits) == 1:
            _print_counts_and_keys(result)
    _print_transactions_without_outcome(run)
    return all(passed.values())


def _print_counts_and_keys(result: audit.DataLossAudit) -> None:
    for name, count in result.counts.items():
        click.echo(f"  {AUDIT_CLASS_LABELS[name]:<36} {format_count(count):>12}")
    for name in audit.DEFECT_CLASSES:
        _print_key_ranges(name, getattr(result, name))


def _print_transactions_without_outcome(run: Run) -> None:
    try:
        in_flight = audit.count_transactions_without_outcome(run)
    except RunUnreadable:
        return  # A trial's verdict has already shown this error.
    if in_flight:
        click.echo(
            f"{counted(in_flight, 'transaction has', 'transactions have')} no outcome: labkit was killed "
            "mid-transaction. If the whole machine crashed, the last second of the write log may be missing too"
        )


def _print_damaged_files(run: Run, damaged: Sequence[RunDamaged]) -> None:
    """Print the errors of the damaged files, and a warning if the run has no checksums to detect any."""
    for error in damaged:
        click.echo(f"damaged: {error_text.format_error(error)}", err=True)
    if completeness.lacks_digests(run):
        click.echo(f"{run.id} carries no checksums: changes to its files cannot be detected", err=True)


def _find_missing_data(run: Run, damaged: Sequence[RunDamaged]) -> list[str]:
    """Describe the data that the run lacks, apart from the damaged files."""
    reported = {error.reason for error in damaged}
    return [problem for problem in completeness.find_missing_or_damaged_data(run) if problem not in reported]


def _print_stored_audits(run: Run, as_json: bool) -> int:
    """Print the audits of a load test, and return the exit code. Raises RunUnreadable."""
    audits = stored_audits.read_audits(run.path)
    leading = stored_audits.find_leading_audit(audits)
    rows, lines = [], []
    for stored in audits:
        is_leading, text = stored is leading, stored.describe()
        rows.append(stored.model_dump(mode="json", exclude={"seal"}) | {"leading": is_leading, "text": text})
        lines.append(f"{stored.time:%Y-%m-%d %H:%M:%S} UTC{' (leading)' if is_leading else ''}: {text}")
    print_result(as_json, rows, *lines)
    if leading is None:
        arguments = ", table=..., column=..." if run._events_of(KeyedWritesTarget) else ""
        click.echo(
            f"no verdict: {run.id} has no valid audit on the primary or the freshest replica; "
            f"in Python, call `labkit.audit({run.id!r}, on=node{arguments})`",
            err=True,
        )
    return 0 if leading is not None and all(stored.passed for stored in audits if stored.is_conclusive) else 1


def _build_json_row(number: int, result: audit.DataLossAudit, passed: bool) -> dict[str, object]:
    row = {"block": number, "passed": passed, "verdict": result.verdict, "reason": result.reason}
    keys = {c: _group_keys_into_ranges(getattr(result, c)) if result.was_read else None for c in audit.DEFECT_CLASSES}
    return {**row, "counts": result.counts, "keys": keys}


def _group_keys_into_ranges(keys: audit.Keys) -> list[tuple[int, int]]:
    """Return (first, last) for each range of consecutive values in the sorted `keys`."""
    gaps = np.flatnonzero(np.diff(keys) != 1)
    firsts, lasts = [*keys[:1].tolist(), *keys[gaps + 1].tolist()], [*keys[gaps].tolist(), *keys[-1:].tolist()]
    return list(zip(firsts, lasts, strict=True))


def _print_key_ranges(name: str, keys: audit.Keys) -> None:
    ranges = _group_keys_into_ranges(keys)
    for first, last in ranges[:_MAX_RANGES]:
        click.echo(f"  {name}: {first}" + (f" to {last}" if last > first else ""))
    if rest := sum(last - first + 1 for first, last in ranges[_MAX_RANGES:]):
        click.echo(f"  {name}: {counted(rest, 'more key')}; --json lists all")


def _audit_read_consistency(run: Run, number: int | None, as_json: bool) -> int:
    """Recount and print a run's read anomalies, and return the exit code. Raises RunUnreadable, RunDamaged."""
    blocks = run._blocks_of(ConsistencyBlock)
    chosen = [block for block in blocks if number in (None, block.block)]
    if not chosen:
        raise BadInput(f"--block: {run.id} has no block {number}; there are {_format_range([b.block for b in blocks])}")
    anomalies = {block.block: checker.recheck_block(run, block).found for block in chosen}
    mismatched, lines = [block for block in chosen if anomalies[block.block] != block.found], []
    for block in chosen:
        descriptions = [
            f"{tally.anomaly} {tally.count:,} of {tally.chances:,}" for tally in anomalies[block.block] if tally.count
        ]
        differs = " (differs from run.json)" if block in mismatched else ""
        lines.append(
            f"block {block.block} {block.comparison_group_key}: {', '.join(descriptions) or 'no anomaly'}{differs}"
        )
    rows = [{"block": n, "found": [tally.as_json() for tally in counts]} for n, counts in anomalies.items()]
    print_result(as_json, rows, *lines)
    return 1 if mismatched else 0


def _audit_trial(run: Run, number: int | None = None) -> audit.DataLossAudit:
    """Audit one trial, or a whole run that was interrupted before its first trial was recorded.

    If a trial's files are unreadable, its verdict is "unknown". No error is raised, so the other trials are still
    audited.
    """
    try:
        return audit.audit_run(run, number)
    except RunUnreadable as error:
        return audit.make_unknown_audit(error_text.format_error(error))


def _describe_verdict(verdict: Verdict, reason: str, counts: Mapping[str, int | None]) -> str:
    """Return the result of an audit as text. Lost rows, if any, come first: "3 acknowledged rows are lost, …"."""
    if verdict != "false" or not (lost := counts.get("lost")):
        return f"audit {VERDICT_DESCRIPTIONS[verdict]}, {reason}"
    others = [f"{counts[name]:,} {name}" for name in audit.DEFECT_CLASSES if name != "lost" and counts.get(name)]
    return ", ".join([f"{counted(lost, 'acknowledged row is', 'acknowledged rows are')} lost", *others])


def _format_combination_suffix(run: Run, trial: _Trial | None) -> str:
    """Return a space and the trial's settings, to print after "trial 3"; "" if all trials have the same settings."""
    if run.experiment not in ("durability-matrix", "managed-failover") or trial is None:
        return ""
    return f" {trial.comparison_group_key}"


def _print_recorded_verdicts(run: Run, trials: Sequence[_Trial], as_json: bool) -> None:
    """Print the verdicts that were stored in run.json when the run was recorded."""
    rows = [b.model_dump(include={"block", "verdict", "reason", "counts"}) | {"recorded": True} for b in trials]
    lines = ["verdicts stored in run.json, not checked again:"] if trials else []
    for b in trials:
        verdict_text = _describe_verdict(b.verdict, b.reason, b.counts.as_json() if b.counts else {})
        lines.append(f"trial {b.block}{_format_combination_suffix(run, b)}: {verdict_text}")
    print_result(as_json, rows, *lines)


def _format_range(numbers: list[int]) -> str:
    return f"{min(numbers)} to {max(numbers)}" if numbers else "none"
