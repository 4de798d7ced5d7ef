"""Resolution of a run's name to its directory, and the errors for unknown names."""

import re
from collections.abc import Sequence
from pathlib import Path

from labkit._internal import paths
from labkit._internal.remedies import Remedy, make_text_remedy
from labkit.errors import RunNotFound, RunUnreadable
from labkit.results import layout, run_labels

SUGGESTED_EXPERIMENT = "read-scaling"
"""The experiment that error messages suggest when none is named."""
_MAX_LISTED = 5


def list_run_ids(root: Path, experiment: str | None = None) -> list[str]:
    """Return the ids of all runs under `root`, or of one experiment's runs, oldest first."""
    return [f"{p.parent.name}/{p.name}" for p in layout.list_runs(root) if experiment in (None, p.parent.name)]


def find_run_directory(
    root: Path, name: str | Path, experiment: str | None = None, *, parts: bool = True
) -> Path | None:
    """Return a named run's directory, or None. With `parts=False`, a substring of a run id does not match."""
    text = str(name)
    for path in filter(paths.is_resolvable_from_cwd, (Path(text).expanduser(), root / text)):
        if (path / layout.RECORD).exists():
            return path.resolve()
    if text != layout.LATEST and (labelled := run_labels.find_runs_with_label(root, text, experiment)):
        return labelled[-1].resolve()
    for path in filter(paths.is_resolvable_from_cwd, (Path(text).expanduser(), root / text)):
        if path.is_dir() and text not in ("", "."):
            raise RunUnreadable(f"{path} is a directory without run.json, so it is not a run")
    if (from_project := paths.project_folder() / text / layout.RECORD).exists():
        return from_project.parent
    return _find_run_by_id(root, text, experiment, parts=parts)


def _find_run_by_id(root: Path, text: str, experiment: str | None, *, parts: bool) -> Path | None:
    """Return the directory of the latest run, or of the one whose id matches. Raises RunNotFound if several match."""
    if text == layout.LATEST or text.endswith(f"/{layout.LATEST}"):
        run_ids = list_run_ids(root, experiment if text == layout.LATEST else text.removesuffix(f"/{layout.LATEST}"))
        return root / run_ids[-1] if run_ids else None
    run_ids = list_run_ids(root)
    matches = [run_id for run_id in run_ids if text and (text in run_id if parts else _matches_exactly(run_id, text))]
    in_experiment = [run_id for run_id in matches if run_id.split("/")[0] == experiment]
    if len(candidates := in_experiment or matches) == 1:
        return root / candidates[0]
    if matches:
        raise RunNotFound(f"more than one run matches {text!r} in {root}; the matches are:{format_run_ids(matches)}")
    return None


def _matches_exactly(run_id: str, text: str) -> bool:
    return text in (run_id, run_id.rpartition("/")[2], run_id.rpartition("-")[2])


def infer_experiment(name: str, experiment: str | None = None) -> str | None:
    """Return `experiment` if given, else the experiment that the run name starts with, else None."""
    from labkit.results.schema import BLOCK_CLASSES  # imported late: it loads pydantic, which `labkit runs` avoids

    prefix = name.split("/")[0]
    return experiment or (prefix if prefix in BLOCK_CLASSES else None)


def make_run_not_found_error(
    name: str, root: Path, experiment: str | None, own: Sequence[str], samples: Sequence[str] = ()
) -> RunNotFound:
    """Build the error for an unknown run name, listing the candidates.

    `own` holds the ids of the user's runs in `root`, and `samples` those of the sample runs that ship with labkit.
    """
    of_experiment = f" of {experiment}" if experiment else ""
    if own:
        message = f"there is no run {name!r} in {root}; the newest{of_experiment}:{format_run_ids(own[-_MAX_LISTED:])}"
        return RunNotFound(
            message + (f"\nand these sample runs:{format_run_ids(samples)}" if samples else ""),
            remedy=suggest_numeric_id_remedies(name),
        )
    remedies = [
        *suggest_numeric_id_remedies(name),
        Remedy("run", "makes one", experiment=experiment or SUGGESTED_EXPERIMENT),
    ]
    if not samples:
        return RunNotFound(f"there is no run {name!r} in {root}, nor any other run{of_experiment}", remedy=remedies)
    message = f"there is no run {name!r}; available sample runs{of_experiment}:{format_run_ids(samples)}"
    return RunNotFound(f"{message}\nand {root} has no run{of_experiment}", remedy=remedies)


def suggest_numeric_id_remedies(name: str) -> list[Remedy]:
    """Return advice to quote the run id if it seems to have been parsed as a number (230e76 becomes 2.3e+78)."""
    if not re.fullmatch(r"\d+(?:\.\d+)?(?:e\+\d+)?|inf", name):
        return []
    advice = "if the id was read as a number, pass it as text: `-r run_id ID` in papermill, in quotes in YAML"
    return [make_text_remedy(advice)]


def format_run_ids(ids: Sequence[str]) -> str:
    return "".join(f"\n  {run_id}" for run_id in ids)
