"""The replay of a run, for a notebook's cell and for a report."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from labkit.analysis.animation import Reel, replay_html, replay_output, spoken
from labkit.analysis.charts.notebook import Output, display_outputs, html_output
from labkit.analysis.replay import choice, recorded
from labkit.analysis.replay.reel import reel
from labkit.errors import BadInput
from labkit.results.store import Run, open_run

_MOST_NAMED = 12


@dataclass(frozen=True, repr=False)
class Replay:
    """The failovers of a run as frames. A notebook shows it with a slider; it is false if the run holds none."""

    run_id: str
    reels: Sequence[Reel]

    def __bool__(self) -> bool:
        return bool(self.reels)

    def html(self, *, with_script: bool = True) -> str:
        """Markup that needs no network. A page that leaves the script out has `labkit.analysis.animation.script()` below it."""
        return replay_html(self.reels, with_script=with_script) if self else f"<p>{escape(repr(self))}</p>"

    def _repr_html_(self) -> str:
        return self.html()

    def _ipython_display_(self) -> None:
        """Show the replay, and below it how each failover ended: that text remains where scripts are removed."""
        replays = [Output(replay_output(self.reels))] if self else []
        display_outputs([*replays, html_output(*repr(self).splitlines())])

    def __repr__(self) -> str:
        lines = [f"{each.label}: {spoken(each.frames[-1].story)}" for each in self.reels]
        return "\n".join(lines) or f"{self.run_id} holds no failover to replay."


def replay(run: Run | str, trial: int | None = None) -> Replay:
    """A run's failover with a slider: at each moment, what would be lost if this server took over now?

    Of many trials it offers a few that tell the most; `trial` asks for one by the number of its block. It is made from
    what was recorded, and needs no server. Raises BadInput if there is no such trial, RunNotFound, RunUnreadable.
    """
    if not isinstance(run, Run | str):
        raise BadInput(f"run: a {type(run).__name__} is not a run, nor the id of one")
    run = open_run(run) if isinstance(run, str) else run
    blocks = recorded.failovers(run)
    asked = [(block.cell, block) for block in blocks if block.block == trial and not isinstance(trial, bool)]
    if trial is not None and not asked:
        known = [str(block.block) for block in blocks]
        named = ", ".join(known if len(known) <= _MOST_NAMED else [*known[:3], "…", known[-1]])
        raise BadInput(
            f"trial: {trial!r} is no failover of {run.id}; " + (f"there are {named}" if known else "it has none")
        )
    found = ((label, recorded.takeover(run, block)) for label, block in asked or choice.telling(blocks))
    several = len(blocks) > 1
    return Replay(run.id, [reel(of, label, f"Trial {of.block}: {of.title}." * several) for label, of in found if of])
