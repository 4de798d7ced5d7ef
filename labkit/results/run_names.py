"""What runs are called, and which directory a name stands for."""

from __future__ import annotations

from pathlib import Path

from labkit._internal import paths
from labkit.errors import RunNotFound, RunUnreadable
from labkit.results import labels, layout, unknown_run


def ids(root: Path, experiment: str | None = None) -> list[str]:
    """The ids of all runs in a folder of runs, or of one experiment's, oldest first."""
    return [f"{p.parent.name}/{p.name}" for p in layout.runs(root) if experiment in (None, p.parent.name)]


def find(root: Path, name: str | Path, experiment: str | None = None, *, parts: bool = True) -> Path | None:
    """See `RunStore.find`. Without `parts` an id counts only whole, or by the end that lists show."""
    text = str(name)
    for path in filter(paths.is_in_reach, (Path(text).expanduser(), root / text)):
        if (path / layout.RECORD).exists():
            return path.resolve()
    if text != layout.LATEST and (labelled := labels.runs(root, text, experiment)):
        return labelled[-1].resolve()
    for path in filter(paths.is_in_reach, (Path(text).expanduser(), root / text)):
        if path.is_dir() and text not in ("", "."):
            raise RunUnreadable(f"{path} is a directory without run.json, so it is not a run")
    if (from_project := paths.home() / text / layout.RECORD).exists():
        return from_project.parent
    if text == layout.LATEST or text.endswith(f"/{layout.LATEST}"):
        known = ids(root, experiment if text == layout.LATEST else text.removesuffix(f"/{layout.LATEST}"))
        return root / known[-1] if known else None
    near = [each for each in ids(root) if text and (text in each if parts else _is_called(each, text))]
    of_it = [each for each in near if each.split("/")[0] == experiment]
    if len(one := of_it or near) == 1:
        return root / one[0]
    if near:
        raise RunNotFound(f"more than one run matches {text!r} in {root}; these do:{unknown_run.listed(near)}")
    return None


def _is_called(run_id: str, text: str) -> bool:
    return text in (run_id, run_id.rpartition("/")[2], run_id.rpartition("-")[2])
