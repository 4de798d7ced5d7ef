"""Checks that a run is complete and that its files are unchanged since they were recorded."""

from collections import Counter

from labkit._internal.names import shorten_arm_name
from labkit._internal.number_formatting import format_number, format_quantity
from labkit.errors import RunUnreadable
from labkit.results import layout
from labkit.results.schema import Block, LoadBlock
from labkit.results.store import Run

_MAX_NAMED = 4


def find_missing_or_damaged_data(run: Run) -> list[str]:
    """Return a phrase for each missing or damaged part of a run; empty if the run is intact."""
    messages = []
    if run.state == "running":
        messages.append("the run is still in progress")
    elif run.state != "complete":
        reason = f"the run did not finish: {explain_incomplete(run)}"
        messages.append("; ".join([reason, *_describe_interrupted_blocks(run)]))
    missing = Counter(run.record.planned or {}) - Counter(
        block.comparison_group_key for block in run.blocks if block.has_results
    )
    if missing:
        messages.append(_describe_missing_blocks(run, missing))
    elif messages and run.record.planned is None:
        messages[0] += f"; it has {format_quantity(sum(_is_finished(block) for block in run.blocks), 'finished block')}"
    if run.state != "running" and (unfinished := run.tables.list_unfinished_files()):
        names = ", ".join(part.relative_to(run.path).as_posix() for part in unfinished)
        messages.append(f"the files of an unfinished block are not listed in run.json, and are not read: {names}")
    damaged = [error.reason for error in run.find_damaged_files()]
    if run._is_last_event_truncated and not any(layout.EVENTS in reason for reason in damaged):
        messages.append("events.jsonl ends in the middle of a line: its last event is lost")
    return messages + damaged


def make_no_results_error(run: Run) -> RunUnreadable | None:
    """Return a "nothing to report" error if none of the run's blocks has results; otherwise None."""
    if any(block.has_results for block in run.blocks):
        return None
    reason = "still running" if run.state == "running" else explain_incomplete(run)
    return RunUnreadable(f"{run.id} holds no finished block ({reason}); there is nothing to report")


def explain_incomplete(run: Run) -> str:
    """Explain why a run that is no longer running did not complete."""
    if run.state == "cut off":
        return "its process was killed"
    return run.record.problem or "no reason was recorded"


def lacks_digests(run: Run) -> bool:
    """Return whether the run is from a labkit version that stored no checksums, so its files cannot be verified."""
    return run.record.digests is None


def _is_finished(block: Block) -> bool:
    """Return whether a block ran to its end, whether or not it counts towards the results."""
    return not (isinstance(block, LoadBlock) and block.interrupted)


def _describe_interrupted_blocks(run: Run) -> list[str]:
    """Describe the blocks that were interrupted but still have results."""
    return [
        f"a block of {shorten_arm_name(block.comparison_group_key)} was cut short after "
        f"{format_number(block.measured_s)} s, and its figures cover that time"
        for block in run.blocks
        if isinstance(block, LoadBlock) and block.has_results and block.interrupted
    ]


def _describe_missing_blocks(run: Run, missing: Counter[str]) -> str:
    planned = run.record.planned or {}
    descriptions = [f"{cell} ({n} of {planned[cell]})" if planned[cell] > 1 else cell for cell, n in missing.items()]
    named = map(shorten_arm_name, descriptions[:_MAX_NAMED])
    more = [f"{len(descriptions) - _MAX_NAMED} more"] if len(descriptions) > _MAX_NAMED else []
    blocks = format_quantity(sum(planned.values()), "planned block")
    verb = "is" if missing.total() == 1 else "are"
    return f"{missing.total()} of {blocks} {verb} missing: {'; '.join([*named, *more])}"
