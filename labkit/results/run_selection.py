"""Selection of recorded runs by name or label, for programs that want their results.

In this module, `latest` skips runs that have no results. The CLI commands use `store.open_run` instead, in which
`latest` is always the newest run. The commands must be able to audit or resume an interrupted run, and must not report
an older run in place of one that crashed.
"""

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

from labkit._internal import paths
from labkit._internal.notices import log
from labkit._internal.remedies import make_text_remedy
from labkit.errors import RunNotFound, RunUnreadable
from labkit.results import layout, run_labels, run_names, store
from labkit.results.store import Run, RunStore, read_run

RunReference = Run | str | Path


def open_run(name: Run | str | Path = "latest", experiment: str | None = None) -> Run:
    """Open a recorded run by label, id, unique part of an id, directory, `latest` or `<experiment>/latest`.

    A Run is returned unchanged, and a label means its newest run.

    `latest` is the newest run that is readable and has measured something; a warning is logged if a newer one is
    skipped. If no run qualifies, it is the newest run. With `experiment`, only that experiment's runs count.

    Searches your runs first, then the samples that ship with labkit. If `latest` is a sample, a warning is logged.
    Raises RunNotFound, RunUnreadable.
    """
    if isinstance(name, Run):
        return name
    prefix, _, last = str(name).rpartition("/")
    user_runs = RunStore(paths.runs_folder())
    newest_first = user_runs.ids(prefix or experiment)[::-1] if last == layout.LATEST else []
    for run_id in newest_first:
        with contextlib.suppress(RunUnreadable):
            run = read_run((user_runs.root / run_id).resolve())
            if any(block.has_results for block in run.blocks):
                if run_id != newest_first[0]:
                    log.warning("%s has no results, so %s is %s", newest_first[0], name, run.id)
                return run
    return store.open_run(name, experiment)


def open_exact_run(name: RunReference, experiment: str | None = None) -> Run:
    """Open the run with exactly this name. Threshold checks use this, so that they never check the wrong run.

    An id that merely contains the name does not match. `latest` is the user's newest run even if it crashed, and is
    never a sample run. Raises RunNotFound, RunUnreadable.
    """
    if isinstance(name, Run):
        return name
    is_latest = str(name).rpartition("/")[2] == layout.LATEST
    for root in (paths.runs_folder(), *([paths.sample_runs_folder()] if not is_latest else [])):
        if (path := run_names.find_run_directory(root, name, experiment, parts=False)) is not None:
            return read_run(path)
    advice = (
        "to check thresholds, identify the run by its label, its name in the list of runs, its full id or its directory"
    )
    remedy = make_text_remedy("thresholds do not fall back to a sample run" if is_latest else advice)
    of_experiment = f" of {experiment}" if experiment else ""
    raise RunNotFound(
        f"there is no run {str(name)!r}{of_experiment} in {paths.runs_folder()}",
        remedy=[*run_names.suggest_numeric_id_remedies(str(name)), remedy],
    )


def resolve_runs(
    given: RunReference | Sequence[RunReference], opened: Callable[[RunReference], Run] = open_run
) -> list[Run]:
    """Open the baseline runs or the candidate runs of a comparison.

    `given` is a label, or one or more runs, each as a Run, a name or a path.
    """
    if isinstance(given, str) and (labelled := open_labelled_runs(given)):
        return labelled
    return [opened(reference) for reference in ([given] if isinstance(given, RunReference) else given)]


def open_labelled_runs(label: str) -> list[Run]:
    """Return the runs that share a label, oldest first; empty if no run has it.

    The newest run is always included, even if it failed, so that older, successful runs cannot hide the failure. An
    older run is included only if it is complete and of the same experiment. Raises RunUnreadable.
    """
    folders = run_labels.find_runs_with_label(paths.runs_folder(), label)
    candidates = [read_run(path.resolve()) for path in folders if path.parent == folders[-1].parent]
    return [run for run in candidates[:-1] if run.state == "complete"] + candidates[-1:]
