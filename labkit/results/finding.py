"""A run for a program that wants its results. The commands use `store.open_run`: they also audit and resume runs that
were cut off, and must not report an older run in place of one that crashed."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

from labkit._internal import paths
from labkit._internal.progress import log
from labkit._internal.remedies import advice
from labkit.errors import RunNotFound, RunUnreadable
from labkit.results import labels, layout, run_names, store, unknown_run
from labkit.results.store import Run, RunStore, read_run

Given = Run | str | Path


def open_run(name: Run | str | Path = "latest", experiment: str | None = None) -> Run:
    """A recorded run: by label, id, a unique part of it, its directory, `latest` or `<experiment>/latest`.

    A Run is itself. Of several runs with one label it is the newest.

    `latest` is the newest run that can be read and has measured something; the logger warns if a newer one is passed
    over. If there is no such run, it is the newest. With an `experiment`, only its runs count.

    Looks among your runs first, then among the samples that come with labkit. Raises RunNotFound, RunUnreadable.
    """
    if isinstance(name, Run):
        return name
    of, _, last = str(name).rpartition("/")
    own = RunStore(paths.runs())
    newest_first = own.ids(of or experiment)[::-1] if last == layout.LATEST else []
    for known in newest_first:
        with contextlib.suppress(RunUnreadable):
            run = read_run((own.root / known).resolve())
            if any(block.has_figures for block in run.blocks):
                if known != newest_first[0]:
                    log.warning("%s has no results, so %s is %s", newest_first[0], name, run.id)
                return run
    return store.open_run(name, experiment)


def exactly(name: Given, experiment: str | None = None) -> Run:
    """The run of exactly that name, for a verdict.

    An id that holds the name by chance does not count. `latest` is never a sample, nor a run before one that crashed.
    Raises RunNotFound, RunUnreadable.
    """
    if isinstance(name, Run):
        return name
    is_latest = str(name).rpartition("/")[2] == layout.LATEST
    for root in (paths.runs(), *[paths.sample_runs()] * (not is_latest)):
        if (path := run_names.find(root, name, experiment, parts=False)) is not None:
            return read_run(path)
    takes = "thresholds take a run's label, its name in the list of runs, its whole id or its directory"
    helps = advice("no sample is judged in its place" if is_latest else takes)
    of = f" of {experiment}" if experiment else ""
    raise RunNotFound(
        f"there is no run {str(name)!r}{of} in {paths.runs()}", remedy=[*unknown_run.as_text(str(name)), helps]
    )


def as_runs(given: Given | Sequence[Given], opened: Callable[[Given], Run] = open_run) -> list[Run]:
    """One side of a comparison: a run, its name, several of these, or their label."""
    if isinstance(given, str) and (repeated := labelled(given)):
        return repeated
    return [opened(each) for each in ([given] if isinstance(given, Given) else given)]


def labelled(label: str) -> list[Run]:
    """The runs that repeat one measurement under a label, oldest first; empty if no run has that label.

    These are the newest, and the complete ones of its experiment before it. The newest counts even if it has failed:
    older ones must not pass in its place. Raises RunUnreadable.
    """
    found = labels.runs(paths.runs(), label)
    every = [read_run(path.resolve()) for path in found if path.parent == found[-1].parent]
    return [run for run in every[:-1] if run.state == "complete"] + every[-1:]
