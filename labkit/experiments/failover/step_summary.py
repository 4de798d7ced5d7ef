"""Summaries of a failover's steps, built from the run's events: a table in a notebook, plain lines in a terminal."""

import html
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from labkit._internal.number_formatting import format_number
from labkit.analysis.animation import Frame, ReplayClip, build_replay_cell_output, render_replay_html, to_plain_text
from labkit.analysis.html_charts.markup import tag
from labkit.analysis.html_charts.notebook_output import CellOutput, build_html_output, display_outputs
from labkit.results import failover_steps
from labkit.results.failover_steps import StepDefinition
from labkit.results.schema import Event
from labkit.results.schema.trial_events import SyncReplicationConfigured
from labkit.results.store import Run


@dataclass(frozen=True)
class SummaryLine:
    """One line of a step's summary.

    `at_s` is the time since the run started, and `took_ms` is the event's duration, if it was timed.
    """

    at_s: float
    description: str
    took_ms: float | None = None


@dataclass(frozen=True)
class StepSummary:
    """The recorded events of one step, displayed as a table."""

    step: StepDefinition
    lines: tuple[SummaryLine, ...]
    empty_text: str = ""
    """The text to show instead of the table if the step recorded no events."""

    def __str__(self) -> str:
        rows = [
            f"{x.at_s:,.3f} s  {x.description}" + (f"  ({format_number(x.took_ms)} ms)" if x.took_ms else "")
            for x in self
        ]
        return "\n".join([self.step.name, *(f"  {row}" for row in rows or [self.empty_text])])

    def __iter__(self) -> Iterator[SummaryLine]:
        return iter(self.lines)

    def _repr_html_(self) -> str:
        if not self.lines:
            return f"<p>{html.escape(self.empty_text)}</p>"
        rows = "".join(
            f"<tr><th>{x.at_s:,.3f}</th><td>{html.escape(x.description)}</td>"
            f"<td>{'' if x.took_ms is None else format_number(x.took_ms)}</td></tr>"
            for x in self
        )
        head = "<tr><th>at, s</th><th>what</th><th>took, ms</th></tr>"
        return f'<table class="dataframe words"><thead>{head}</thead><tbody>{rows}</tbody></table>'

    def _repr_pretty_(self, printer: Any, _: bool) -> None:
        printer.text(str(self))


@dataclass(frozen=True)
class DrillStatus:
    """Summaries of several steps, with the state of the servers after them if the servers still run."""

    summaries: tuple[StepSummary, ...]
    frame: Frame | None = None

    def __str__(self) -> str:
        current_state = (
            [f"{to_plain_text(self.frame.story)} {to_plain_text(self.frame.hint)}".strip()] if self.frame else []
        )
        return "\n".join([*map(str, self.summaries), *current_state])

    def _repr_html_(self) -> str:
        lines = tuple(line for summary in self.summaries for line in summary)
        table = StepSummary(self.summaries[-1].step, lines)._repr_html_() if lines else ""
        if self.frame is None:
            return table
        details = f"<details><summary>What exactly was done</summary>{table}</details>" if table else ""
        return render_replay_html([ReplayClip("", [self.frame])]) + details

    def _ipython_display_(self) -> None:
        """Show the servers, and below them the events as text, which remains visible without JavaScript."""
        diagrams = [CellOutput(build_replay_cell_output([ReplayClip("", [self.frame])]))] if self.frame else []
        event_items = [
            tag("li", f"{line.at_s:,.3f} s: {line.description}") for summary in self.summaries for line in summary
        ]
        caption = to_plain_text(self.frame.story) if self.frame else ""
        display_outputs([*diagrams, build_html_output(tag("ul", event_items) if event_items else "", caption)])

    def _repr_pretty_(self, printer: Any, _: bool) -> None:
        printer.text(str(self))


def summarize_step(run: Run, step: StepDefinition) -> StepSummary:
    """Summarize the events of `step` in a run. If the step ran more than once, include every attempt."""
    kinds = (*(event_class.default_kind() for event_class in step.event_classes), step.failure_event_kind)
    lines = tuple(
        line
        for event in run._events_of(Event)
        if event.kind in kinds
        for line in _convert_event_to_lines(_fill_in_mode_and_level(event, run))
    )
    return StepSummary(step, lines, "This step was not run, or the run has no record of it.")


def _fill_in_mode_and_level(event: Event, run: Run) -> Event:
    """Copy the replication mode and synchronous_commit level from the run's parameters into an event that lacks them.

    Older labkit versions did not record them in the event.
    """
    if isinstance(event, SyncReplicationConfigured) and event.mode is None:
        return event.model_copy(update={name: run.parameter(name, str) for name in ("mode", "level")})
    return event


def _convert_event_to_lines(event: Event) -> list[SummaryLine]:
    at_s, took_ms = failover_steps.get_event_time_ns(event) / 1e9, getattr(event, "took_ms", None)
    first, *continuation_lines = event.describe().splitlines()
    return [SummaryLine(at_s, first, took_ms), *(SummaryLine(at_s, text) for text in continuation_lines)]
