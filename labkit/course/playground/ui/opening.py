"""`labkit.playground()`: in a cell, in a page of its own, or in a batch not at all."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from labkit._internal import interrupts, progress, quiet
from labkit.course.playground.ui.plan import PlaygroundPlan

_IN_A_BATCH = "Here stands the playground, when this notebook is run by hand. `labkit playground` opens it too."


class Playground:
    """What `labkit.playground()` returns."""

    def __init__(self, end: Callable[[str], object] | None = None, note: str = "") -> None:
        self._end, self._note = end, note

    def close(self) -> None:
        """Stop it, and wait until its servers are deleted. Its last picture stays. No error if it has ended."""
        if self._end is not None:
            self._end("The playground was stopped.")

    def __repr__(self) -> str:
        return self._note or "Playground()"

    def _repr_markdown_(self) -> str | None:
        return f"*{self._note}*" if self._note else None


class _Shown(Playground):
    def _ipython_display_(self) -> None:
        """Nothing: it stands in the cell already."""


def playground(
    *,
    quests: Sequence[str] | None = None,
    manager: str | None = None,
    port: int | None = None,
    browser: bool = True,
    **switches: str,
) -> Playground:
    """Three real servers to see and to break, on a cluster of their own that is deleted afterwards.

        labkit.playground()
        labkit.playground(confirm="any", distance="room", quests=["wait", "mend"])

    In a notebook it stands in the cell, and the call returns at once. It ends with the next playground or measured run
    of that kernel, and with the kernel. In a batch nothing starts. Elsewhere it prints its address, opens the page
    unless `browser` is false, and returns a minute after the page was closed, or on Ctrl-C; `port` is that page's.

    `switches` say how it begins, and `quests` which of them it shows: docs/playground.md lists both. With
    `manager="patroni"` Patroni promotes. Raises BadInput; outside a notebook also ClusterError.
    """
    plan = PlaygroundPlan(switches, quests, manager, port)
    if progress.watched():
        return _in_cell(plan)
    if progress.in_batch():
        return Playground(note=_IN_A_BATCH)
    from labkit.course.playground.ui.in_browser import serve

    with interrupts.sigterm():
        serve(plan, browser=browser, say=lambda line: print(line, flush=True))
    return Playground()


def _in_cell(plan: PlaygroundPlan) -> Playground:
    from labkit.course.playground.ui.in_cell import CellPlayground

    quiet.make("Another playground has taken the place of this one.")
    shown = CellPlayground(plan)
    quiet.ends(shown.end)
    return _Shown(shown.end)
